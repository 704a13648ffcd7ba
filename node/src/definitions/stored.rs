//! Reads the registry from a store's directory, for commands that work without a running node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sustain_proto::ServiceName;
use sustain_store::{Calendar, Secret, Secrets, Store};

use super::error::DefinitionError;
use super::files::{Files, Record};
use super::logic::authority::Signer;
use super::logic::fact::ServiceId;
use super::logic::ledger::{Namesakes, merge};
use super::logic::settings::is_reserved;
use super::logic::view::{Definition, View};
use super::settings;
use crate::config::{Consent, ServiceSpec};

/// Returns the names and contents of a store's definition files about services of this name, and about the settings of
/// the cluster.
pub(crate) fn export_definitions(
    store: &Path,
    name: &ServiceName,
) -> Result<Vec<(String, Vec<u8>)>, DefinitionError> {
    let files = Files::in_store(store);
    let mut all = files.export(name)?;
    // The node writes a damaged file again, and the service must be archived meanwhile.
    all.extend(files.export(&settings::name()?).unwrap_or_default());
    Ok(all)
}

/// Writes an exported definition file into a store. The node adds the second copy.
///
/// # Errors
/// If the disk is full or fails.
pub fn import_definition(store: &Path, file: &str, contents: &[u8]) -> Result<(), DefinitionError> {
    Files::in_store(store).import(file, contents)
}

/// The definitions and keys that a store holds at one moment. Reading them changes nothing.
#[derive(Debug)]
pub struct StoredDefinitions {
    views: BTreeMap<ServiceName, View>,
    calendar: Calendar,
    unreadable: BTreeSet<ServiceName>,
    unreadable_notes: usize,
    damaged: Vec<PathBuf>,
}

impl StoredDefinitions {
    /// Reads what the cluster's `secrets` have signed. A store without definitions has none.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn read(store: &Path, secrets: Option<&Secrets>) -> Result<Self, DefinitionError> {
        let signers = Signer::all(secrets);
        let (records, damaged) = Files::in_store(store).read_all()?;
        let (mut names, mut unreadable) = (BTreeMap::<ServiceName, Namesakes>::new(), BTreeSet::new());
        let mut unreadable_notes = 0;
        for Record { name, id, heads, .. } in records {
            let mut trusted = heads.clone();
            trusted.retain(|head| signers.iter().any(|signer| signer.authority == head.fact.authority));
            if heads.iter().any(|head| trusted.iter().all(|it| it.revision_hash != head.revision_hash)) {
                if is_reserved(&name) && heads.iter().all(|head| head.revision().keys().is_none()) {
                    unreadable_notes += 1;
                } else {
                    unreadable.insert(name.clone());
                }
            }
            names.entry(name).or_default().insert(id, merge(&trusted, &[]));
        }
        let calendar = names.get(&settings::name()?).map(settings::calendar).unwrap_or_default();
        let views =
            names.into_iter().map(|(name, namesakes)| (name, View::of(&namesakes, &signers))).collect();
        Ok(Self { views, calendar, unreadable, unreadable_notes, damaged })
    }

    /// The definitions of all active and deleted services, by name.
    pub fn list(&self) -> impl Iterator<Item = &Definition> {
        self.views.values().filter_map(|view| view.definition.as_ref())
    }

    /// The services of which some facts are signed only by other cluster secrets.
    #[must_use]
    pub const fn unreadable(&self) -> &BTreeSet<ServiceName> {
        &self.unreadable
    }

    /// The number of notes and settings of the cluster that only other cluster secrets have signed.
    #[must_use]
    pub const fn unreadable_notes(&self) -> usize {
        self.unreadable_notes
    }

    /// The purged services of this name.
    pub fn purged(&self, name: &ServiceName) -> impl Iterator<Item = ServiceId> {
        self.views.get(name).into_iter().flat_map(|view| view.purged.keys().copied())
    }

    /// The files that are damaged.
    #[must_use]
    pub fn damaged(&self) -> &[PathBuf] {
        &self.damaged
    }

    /// Whether the service was created in the cluster, or has facts that the secrets cannot read.
    #[must_use]
    pub fn has(&self, name: &ServiceName) -> bool {
        self.unreadable.contains(name) || self.views.get(name).is_some_and(|view| view.definition.is_some())
    }

    /// The secrets that the cluster distributes for a service, oldest first.
    #[must_use]
    pub fn secrets(&self, name: &ServiceName) -> Vec<Secret> {
        self.views.get(name).map(View::secrets).unwrap_or_default()
    }

    /// Gives the deleted services in a store, which has these definitions, another seven days until their purge.
    ///
    /// # Errors
    /// If a file cannot be changed.
    pub fn postpone_purges(&self, store: &Path) -> Result<(), DefinitionError> {
        let files = Files::in_store(store);
        self.list().try_for_each(|definition| files.touch(&definition.name, definition.id))
    }

    /// What a node must allow to run a created service.
    #[must_use]
    pub fn consents(&self, name: &ServiceName) -> BTreeSet<Consent> {
        let definition = self.views.get(name).and_then(|view| view.definition.as_ref());
        let spec = definition.and_then(|definition| ServiceSpec::parse(&definition.settings).ok());
        spec.map(|spec| Consent::needed_by(&spec.service)).unwrap_or_default()
    }

    /// Gives all keys and the calendar to the open store.
    pub fn unlock(&self, store: &Store) {
        store.set_calendar(self.calendar.clone());
        self.views
            .iter()
            .for_each(|(name, view)| store.share_keys(name, &view.secrets(), view.ring.sealing()));
    }
}
