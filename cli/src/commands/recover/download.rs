//! Downloads archived snapshots into a store. Each service succeeds or fails by itself.

use std::cmp::Reverse;
use std::fs;
use std::path::Path;

use sustain_archive::{ArchiveError, Archived, Fetch, Series, check_key, fetch_definitions};
use sustain_node::definitions::StoredDefinitions;
use sustain_node::operations::Failure;
use sustain_node::{exit, import_definition, open_unlocked, store_for};
use sustain_proto::{PinName, ServiceName, SnapshotId};
use sustain_store::{ClusterKeys, PinError, Progress, Store};

use super::copy::failed;
use super::doubt;
use super::survey::{Loss, Outcome};
use crate::commands::archive::access::Listing;
use crate::commands::archive::choice::{Catalog, Choice, scratch_directory};
use crate::output::Output;
use crate::progress::Bar;

/// What to recover from an archive.
pub(super) struct Plan<'a> {
    catalog: Catalog<'a>,
    pub(super) chosen: Vec<Choice<'a>>,
    /// The services that are known not to come back before anything is downloaded.
    lost: Vec<Loss>,
    /// Whether the operator has named the snapshots.
    is_named: bool,
}

impl<'a> Plan<'a> {
    /// Resolves the names. Without any, chooses the latest snapshot of each service that was not deleted.
    pub(super) fn new(
        listing: &'a Listing<'a>,
        keys: &ClusterKeys,
        names: &[String],
        output: &Output,
    ) -> Result<Self, Failure> {
        let catalog = Catalog::new(&listing.series, keys)?;
        let mut plan = Self { catalog, chosen: Vec::new(), lost: Vec::new(), is_named: !names.is_empty() };
        for name in names {
            let choice = plan.catalog.resolve(name.trim(), output)?;
            doubt::check_named(&plan.catalog, name.trim(), choice)?;
            let service = &choice.series.name.service;
            if plan.chosen.iter().any(|other| other.series.name.service == *service) {
                return Err(Failure::new(exit::USAGE, format!("--snapshot names {service} more than once")));
            }
            plan.chosen.push(choice);
        }
        if names.is_empty() {
            doubt::check(&plan.catalog, plan.catalog.newest().into_values())?;
            plan.choose_latest(listing, output);
        }
        if plan.chosen.is_empty() && plan.lost.iter().all(|loss| loss.outcome == Outcome::OtherCluster) {
            return Err(Failure::new(exit::NOT_FOUND, "the archive has no snapshot to recover")
                .with_hint("`snapctl archive ls LOCATION` lists the snapshots"));
        }
        Ok(plan)
    }

    /// The services in the archive that the plan does not choose.
    pub(super) fn left_out(&self) -> Vec<ServiceName> {
        let mut all: Vec<ServiceName> = self.catalog.newest().keys().map(|name| (*name).clone()).collect();
        all.retain(|name| self.chosen.iter().all(|choice| choice.series.name.service != *name));
        all
    }

    fn choose_latest(&mut self, listing: &Listing<'_>, output: &Output) {
        for (name, failure) in &listing.unreadable {
            self.lost.push(Loss::new(&name.service, Outcome::Damaged, failure.clone()));
        }
        for (service, series) in self.catalog.newest() {
            // An unreadable directory of the same name may be the newer one.
            if self.lost.iter().any(|loss| loss.service == *service) {
                continue;
            }
            match series.latest() {
                _ if series.head().is_some_and(|head| head.is_deleted) => {
                    output.message(&format!(
                        "note: {service} was deleted; `--snapshot {service}@latest` recovers it"
                    ));
                    self.catalog.warn_of_other_histories(series, output);
                }
                Some(snapshot) => {
                    self.catalog.warn_of_other_histories(series, output);
                    self.chosen.push(Choice { series, snapshot });
                }
                None if series.unreadable_snapshots().is_empty() => {
                    let failure = Failure::new(exit::NOT_FOUND, "its first upload is incomplete");
                    self.lost.push(Loss::new(service, Outcome::NoSnapshot, failure));
                }
                None => {
                    let failure = Failure::new(exit::CORRUPT, "its manifests are damaged");
                    self.lost.push(Loss::new(service, Outcome::Damaged, failure));
                }
            }
        }
        for series in &self.catalog.foreign {
            if self.catalog.newest().contains_key(&series.name.service) {
                output.message(&format!(
                    "warning: the recovery file does not unlock {}/, which is of another cluster or has a later secret",
                    series.name
                ));
            } else {
                let failure = Failure::new(exit::KEY, "it belongs to another cluster");
                self.lost.push(Loss::new(&series.name.service, Outcome::OtherCluster, failure));
            }
        }
    }
}

/// The parameters of a download.
pub(super) struct Download<'a> {
    pub(super) keys: &'a ClusterKeys,
    /// The directory of the packs that an interrupted download has left.
    pub(super) kept: &'a Path,
    pub(super) wants_pins: bool,
    /// The services whose merge helper would take a pinned snapshot of another term for a branch.
    pub(super) merging: Vec<ServiceName>,
    pub(super) output: &'a Output,
}

/// What a download has not brought back.
#[derive(Default)]
pub(super) struct Shortfall {
    pub(super) services: Vec<Loss>,
    /// Whether damage has cost a pin.
    pub(super) lacks_pins: bool,
}

/// Whether a failure concerns only one service, and would recur in another attempt.
const fn is_of_service(failure: &Failure) -> bool {
    matches!(failure.exit_code, exit::CORRUPT | exit::KEY)
}

impl Download<'_> {
    /// Downloads the chosen snapshots, and then the pinned ones. Fails if no service comes back.
    pub(super) fn run(&self, plan: &Plan<'_>, to: &Path) -> Result<Shortfall, Failure> {
        let store = open_unlocked(to, self.keys)?;
        let bar = Bar::new("downloading", self.output.is_json());
        let outcome = Filling { download: self, store, bar: &bar }.run(plan);
        bar.finish();
        outcome
    }
}

/// A download into an open store.
struct Filling<'a> {
    download: &'a Download<'a>,
    store: Store,
    bar: &'a Bar,
}

impl Filling<'_> {
    fn run(&self, plan: &Plan<'_>) -> Result<Shortfall, Failure> {
        let mut shortfall = Shortfall { services: plan.lost.clone(), lacks_pins: false };
        let mut recovered = Vec::new();
        for choice in &plan.chosen {
            let known = if plan.is_named { Ok(()) } else { choice.series.check_head() };
            match known.map_err(Failure::from).and_then(|()| self.restore(*choice)) {
                Ok(()) => recovered.push(*choice),
                Err(failure) if is_of_service(&failure) => {
                    let outcome =
                        if failure.exit_code == exit::KEY { Outcome::NoKey } else { Outcome::Damaged };
                    let mut loss = Loss::new(&choice.series.name.service, outcome, failure);
                    loss.fallback = self.newest_intact(plan, *choice)?;
                    shortfall.services.push(loss);
                }
                Err(failure) => return Err(failure),
            }
        }
        if recovered.is_empty() {
            return Err(Loss::total(&shortfall.services));
        }
        if self.download.wants_pins {
            for choice in recovered {
                shortfall.lacks_pins |= !self.restore_pins(choice)?;
            }
        }
        Ok(shortfall)
    }

    /// Calls `work` with a download into the store, whose progress is shown under the name of a service.
    fn fetching(
        &self,
        series: &Series<'_>,
        work: impl FnOnce(&Fetch<'_>) -> Result<(), ArchiveError>,
    ) -> Result<(), Failure> {
        let progress = |done, total| {
            self.bar.show(series.name.service.as_str(), done, total);
            if self.bar.cancelled() { Err(ArchiveError::Cancelled) } else { Ok(()) }
        };
        match work(&Fetch { store: &self.store, kept: Some(self.download.kept), progress: &progress }) {
            Err(ArchiveError::Cancelled) => Err(Failure::new(exit::INTERRUPTED, "interrupted")),
            outcome => Ok(outcome?),
        }
    }

    /// Checks a snapshot's definitions and key in a store of their own, and returns those definitions.
    fn probe(&self, Choice { series, snapshot }: Choice<'_>) -> Result<StoredDefinitions, Failure> {
        let keys = self.download.keys;
        let scratch = scratch_directory()?;
        store_for(scratch.path(), keys, series, snapshot)?;
        Ok(StoredDefinitions::read(scratch.path(), keys.secrets.as_ref())?)
    }

    /// Imports a snapshot. Its definitions come last, because a node would start a service that has no snapshot anew.
    fn restore(&self, choice: Choice<'_>) -> Result<(), Failure> {
        self.probe(choice)?.unlock(&self.store);
        let definitions = fetch_definitions(choice.series, choice.snapshot)?;
        self.fetching(choice.series, |fetch| fetch.snapshot(choice.series, choice.snapshot))?;
        for (name, contents) in definitions {
            import_definition(self.store.path(), &name, &contents)?;
        }
        Ok(())
    }

    /// Finds the newest snapshot up to a failed one that can be decrypted, and of which every object is intact.
    fn newest_intact(&self, plan: &Plan<'_>, failed: Choice<'_>) -> Result<Option<Archived>, Failure> {
        let service = &failed.series.name.service;
        let mut candidates = plan.catalog.main_line(service.as_str());
        candidates.retain(|(_, it)| {
            it.series.name == failed.series.name || it.series.head().is_none_or(|head| !head.is_deleted)
        });
        if plan.is_named {
            let start = candidates.iter().position(|(it, _)| it.snapshot == failed.snapshot);
            candidates.drain(..start.unwrap_or(0));
        }
        for (archived, choice) in candidates {
            let fetched = self.probe(choice).and_then(|_| {
                self.fetching(choice.series, |fetch| fetch.packs(choice.series, choice.snapshot))
            });
            match fetched {
                Ok(()) => return Ok(Some(archived)),
                Err(failure) if is_of_service(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(None)
    }

    /// Downloads and pins the pinned snapshots that precede a recovered one. Returns false if one of them is damaged.
    fn restore_pins(&self, recovered: Choice<'_>) -> Result<bool, Failure> {
        let series = recovered.series;
        let Some(end) = series.position(recovered.snapshot) else { return Ok(true) };
        let histories = &series.histories;
        let own = histories.of_author(end.term.node);
        let all = series.snapshots();
        let taken_ms = |id| all.iter().find(|it| it.snapshot == id).map_or(0, |it| it.time_ms);
        let mut pins = Vec::new();
        for (snapshot, node, name) in series.pins() {
            if histories.of_author(node) == own || histories.is_main_line(node, taken_ms(snapshot)) {
                pins.push((series.position(snapshot), name, snapshot));
            }
        }
        // Of several forms of a snapshot, the first that can be decrypted counts.
        pins.sort_by_key(|pin| Reverse(*pin));
        let merges = self.download.merging.contains(&series.name.service);
        let mut is_complete = true;
        for forms in pins.chunk_by(|one, other| one.0 == other.0 && one.1 == other.1) {
            let (position, name, _) = forms[0];
            let obstacle = match position {
                // The node would resume from that snapshot.
                Some(it) if it > end || it.seq > end.seq => {
                    "it is newer than the recovered snapshot".to_owned()
                }
                Some(it) if merges && it.term != end.term => {
                    "the service's merge helper would merge it".to_owned()
                }
                Some(it) if it == end => {
                    self.pin(recovered.snapshot, name)?;
                    continue;
                }
                _ => {
                    let usable = forms.iter().find(|form| check_key(series, form.2, &self.store).is_ok());
                    match self.restore_pin(series, usable.unwrap_or(&forms[0]).2, name) {
                        Ok(()) => continue,
                        Err(failure) if is_of_service(&failure) => {
                            is_complete = false;
                            failure.error
                        }
                        Err(failure) => return Err(failure),
                    }
                }
            };
            let service = &series.name.service;
            self.download
                .output
                .message(&format!("warning: the pin {name} of {service} stays in the archive: {obstacle}"));
        }
        Ok(is_complete)
    }

    fn restore_pin(&self, series: &Series<'_>, snapshot: SnapshotId, name: &PinName) -> Result<(), Failure> {
        check_key(series, snapshot, &self.store)?;
        self.fetching(series, |fetch| fetch.snapshot(series, snapshot))?;
        self.pin(snapshot, name)
    }

    /// Pins a snapshot. A name that another snapshot has gets a suffix.
    fn pin(&self, snapshot: SnapshotId, name: &PinName) -> Result<(), Failure> {
        let mut outcome = self.store.pin(snapshot, name);
        if matches!(outcome, Err(PinError::Exists { .. })) {
            let stem: String = name.as_str().chars().take(SUFFIXED_STEM_CHARS_MAX).collect();
            if let Ok(name) = PinName::new(format!("{stem}-{}", snapshot.short())) {
                outcome = self.store.pin(snapshot, &name);
            }
        }
        Ok(outcome.map(drop).map_err(ArchiveError::from)?)
    }
}

/// The part of a pin's name that leaves room for a suffix.
const SUFFIXED_STEM_CHARS_MAX: usize = sustain_proto::limits::PIN_NAME_BYTES_MAX - 16;

/// Moves the packs of an unfinished store into the directory `kept`, from which the next download takes them.
pub(super) fn keep_packs(store: &Path, kept: &Path) -> Result<(), Failure> {
    for directory in fs::read_dir(store.join("packs")).into_iter().flatten().flatten() {
        for pack in fs::read_dir(directory.path()).into_iter().flatten().flatten() {
            fs::create_dir_all(kept).map_err(failed("create", kept))?;
            fs::rename(pack.path(), kept.join(pack.file_name())).map_err(failed("move", &pack.path()))?;
        }
    }
    Ok(())
}
