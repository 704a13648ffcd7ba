//! Writes and reads the notes about exported recovery files, about the keys that removed nodes know, and about the
//! nodes that archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use sustain_proto::{NodeId, ServiceName};

use super::error::DefinitionError;
use super::limits;
use super::logic::notes::{
    self, Cause, Exported, KeysInUse, Note, Removal, Rotation, access_key_id, archivers, archiving_note,
    next_note, rotations,
};
use super::logic::view::{State, winner};
use super::registry::{Definitions, Shared};
use crate::config::Config;

impl Exported {
    /// The file in which a command describes the last recovery file to the node with this key file. The node need not
    /// be running.
    #[must_use]
    pub fn receipt(key_file: &Path) -> PathBuf {
        key_file.with_extension("exported")
    }
}

/// Reads a receipt. A damaged one counts as absent, because the next export replaces it.
fn read_receipt(path: &Path) -> Result<Option<Exported>, DefinitionError> {
    let mut bytes = Vec::new();
    match File::open(path)
        .and_then(|file| file.take(limits::SETTINGS_BYTES_MAX as u64).read_to_end(&mut bytes))
    {
        Ok(_) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(DefinitionError::Disk { action: "read", path: path.to_owned(), source }),
    }
}

impl Shared {
    /// All notes that this version can read.
    fn notes(&self) -> Vec<Note> {
        let Ok(name) = ServiceName::new(notes::NAME) else { return Vec::new() };
        let known = self.known.lock();
        let records = known.ledger.namesakes(&name).into_iter().flatten();
        records.filter_map(|(_, heads)| serde_json::from_str(&winner(heads)?.1.text).ok()).collect()
    }

    /// Stores a note, unless the registry has it.
    fn add_note(&self, note: &Note) -> Result<(), DefinitionError> {
        let name = ServiceName::new(notes::NAME).map_err(|_| DefinitionError::Stopped)?;
        let text = serde_json::to_string(note).map_err(|_| DefinitionError::Stopped)?;
        self.author(&name, |author| author.note(text))
    }
}

impl Definitions {
    /// Records the export that this node's receipt describes, for the whole cluster. Blocks.
    pub(crate) fn record_export(&self, config: &Config) -> Result<(), DefinitionError> {
        match read_receipt(&Exported::receipt(&config.key_file))? {
            Some(exported) if self.can_author() => self.0.add_note(&Note::Export(exported)),
            _ => Ok(()),
        }
    }

    /// Records whether this node archives, unless the notes say so. Blocks.
    pub(crate) fn record_archiving(&self, is_on: bool) -> Result<(), DefinitionError> {
        match archiving_note(&self.0.notes(), self.0.node, is_on) {
            Some(note) if self.can_author() => self.0.add_note(&note),
            _ => Ok(()),
        }
    }

    /// The removed nodes that archived, unless a member does.
    pub(crate) fn lost_archivers(&self) -> Vec<NodeId> {
        let removed: Vec<NodeId> = self.removals().iter().map(|removal| removal.node).collect();
        if removed.is_empty() {
            return removed;
        }
        let all = archivers(&self.0.notes());
        if all.iter().all(|node| removed.contains(node)) { all } else { Vec::new() }
    }

    /// Records that the operator has set or ended an archive, so that no removed node counts as archiving. Blocks.
    pub(crate) fn settle_archiving(&self, is_on: bool) -> Result<(), DefinitionError> {
        for removal in self.removals() {
            if let Some(note) = archiving_note(&self.0.notes(), removal.node, false) {
                self.0.add_note(&note)?;
            }
        }
        self.record_archiving(is_on)
    }

    /// Whether any recovery file has been exported, current or not.
    pub(crate) fn has_export(&self) -> bool {
        self.0.notes().iter().any(|note| matches!(note, Note::Export(_)))
    }

    /// The names of the members that may have a cluster secret, and have not shown that they have this node's newest.
    pub(crate) fn lacking_newest_secret(&self) -> Result<Vec<String>, DefinitionError> {
        let cluster = self.cluster()?;
        let mut peers = cluster.peers();
        peers.retain(|status| cluster.restriction(status.peer.id).is_none());
        let known = self.0.known.lock();
        let is_settled =
            |id| known.peers.get(id).is_some_and(|peer| peer.lacks_secret || peer.has_newest_secret);
        Ok(peers
            .iter()
            .filter(|status| !is_settled(&status.peer.id))
            .map(|it| it.peer.name.clone())
            .collect())
    }

    /// Whether some exported recovery file has all that one from this node would have now. Blocks.
    pub(crate) fn has_recovery_file(&self, config: &Config) -> Result<bool, DefinitionError> {
        let services = config.services.iter().map(|service| service.name.clone()).collect();
        let needed = Exported::of(&config.cluster_keys()?, services);
        if !needed.is_covered_by(&self.0.notes()) {
            self.record_export(config)?;
        }
        Ok(needed.is_covered_by(&self.0.notes()))
    }

    /// Records which of this node's keys the removed nodes know. `access_key` is the ID of the archive's key.
    pub(crate) async fn record_removals(&self, access_key: Option<&str>) -> Result<(), DefinitionError> {
        let me = self.0.node;
        let notes = self.0.notes();
        let used = self.keys_in_use(access_key);
        let mut unnoted = self.removals();
        unnoted.retain(|removal| next_note(&notes, *removal, me, &used).is_some());
        // This node may have been away, and have secrets that are younger than a removal.
        if unnoted.iter().any(|removal| removal.by != me || !removal.is_recent) {
            self.refresh().await;
        }
        for removal in unnoted {
            if let Some(note) = next_note(&self.0.notes(), removal, me, &self.keys_in_use(access_key)) {
                self.blocking(move |shared| shared.add_note(&note)).await?;
            }
        }
        Ok(())
    }

    /// Lists the changes of keys that remain on this node, also after removals that it has not recorded yet.
    pub(crate) fn rotations(&self, access_key: Option<&str>) -> BTreeMap<Rotation, Cause> {
        let removals = self.removals();
        let used = self.keys_in_use(access_key);
        let mut notes = self.0.notes();
        for removal in &removals {
            notes.extend(next_note(&notes, *removal, self.0.node, &used));
        }
        rotations(&notes, &removals, &used)
    }

    /// The removals of nodes that had the cluster's secret. They do not concern a node that lacks it.
    fn removals(&self) -> Vec<Removal> {
        let Ok(cluster) = self.cluster() else { return Vec::new() };
        let mut removed = cluster.removed();
        removed.retain(|(node, it)| self.can_author() && it.had_secret && *node != self.0.node);
        let known = self.0.known.lock();
        let is_recent = |node| !known.removed_before_start.contains(&node);
        removed
            .into_iter()
            .map(|(node, it)| Removal { node, by: it.by, is_recent: is_recent(node) })
            .collect()
    }

    fn keys_in_use(&self, access_key: Option<&str>) -> KeysInUse {
        let mut used = KeysInUse {
            cluster: self.0.signers.iter().map(|signer| signer.key_id).collect(),
            own: self.0.own_secrets.clone(),
            access_key: access_key.map(access_key_id),
            ..KeysInUse::default()
        };
        let known = self.0.known.lock();
        for (name, view) in known.living.iter().filter_map(|name| known.views.get_key_value(name)) {
            used.distributed.extend(view.ring.sealing().into_iter().chain(view.ring.waiting()));
            let is_active = match &view.definition {
                Some(definition) => definition.state == State::Active,
                None => self.0.configured.get(name) == Some(&false),
            };
            if is_active {
                used.sealing.extend(view.ring.sealing().map(|key| (name.clone(), key)));
            }
        }
        used
    }
}
