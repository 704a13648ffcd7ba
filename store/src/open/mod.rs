//! Opens a store: validates its directory and keys, recovers from interrupted work, and assembles its components.

pub(crate) mod join;
mod packs;
pub(crate) mod recovery;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{ServiceName, StoreFormat};

use crate::error::{BadFile, DiskContext, Fault, OpenError};
use crate::fragments::open::FragmentOpener;
use crate::gc::key_rotation::forget_all_unused_keys;
use crate::limits;
use crate::receive::incoming::{Incoming, sweep_incoming};
use crate::state::catalog::Catalog;
use crate::state::catalog::processes::{OtherProcesses, Registration, new_process};
use crate::state::catalog::view::State;
use crate::state::journal::load::format_of;
use crate::state::journal::{Condition, Journal};
use crate::state::keys::source::{KeySource, open_note, read_keys};
use crate::state::keys::{KeyRing, Keys};
use crate::state::packs::PackStore;
use crate::sys::disk::{Disk, DiskLock, RealDisk, list_if_exists};
use crate::sys::layout::Layout;
use crate::sys::lock::lock_dir;
use crate::sys::owner::preserve_owner;
use crate::sys::read_only::ReadOnlyOverlay;
use crate::sys::reserve;
use crate::v1::{ASSUMED_FORMAT, Capabilities};
use crate::verify::scrub_log::ScrubSummary;
use crate::write::Writer;
use join::join;
use recovery::{Formats, reconcile, sweep_temporaries};

/// Options for opening a store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The source of the services' encryption keys.
    pub key: KeySource,
    /// Whether to create the store if it does not exist.
    pub create: bool,
    /// The disk to read and write through.
    pub disk: Arc<dyn Disk>,
    /// The zstd compression level.
    pub zstd_level: i32,
    /// Whether the caller is a cluster node. A node's store counts as one replica, so two nodes cannot share it.
    pub node: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            key: KeySource::Own,
            create: false,
            disk: Arc::new(RealDisk),
            zstd_level: limits::ZSTD_LEVEL,
            node: false,
        }
    }
}

/// The findings from opening the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Why the journal was rebuilt from packs and manifests, if it was.
    pub rebuilt: Option<String>,
    /// Missing or damaged files. Snapshots that need them cannot be restored; everything else works.
    pub bad: Vec<BadFile>,
    /// The number of leftover files from interrupted work that were removed.
    pub swept: usize,
    /// The number of complete snapshots that were missing from the journal and were added to it.
    pub adopted: usize,
}

/// The components of an open store. Each owns its state and refers only to components of lower layers.
pub(crate) struct Parts {
    pub(crate) writer: Arc<Writer>,
    pub(crate) incoming: Arc<Incoming>,
    pub(crate) fragments: FragmentOpener,
    pub(crate) scrubbed: ScrubSummary,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) report: OpenReport,
}

/// Implements [`Store::open_as`](crate::Store::open_as).
pub(crate) fn open(dir: &Path, options: StoreOptions, format: StoreFormat) -> Result<Parts, OpenError> {
    let StoreOptions { key, create, disk, zstd_level, node } = options;
    let overlay = ReadOnlyOverlay::over(preserve_owner(disk, dir));
    let disk: Arc<dyn Disk> = overlay.clone();
    let layout = Layout::new(dir, new_process(node)?);
    let lock = prepare(&disk, &layout, create)?;
    let noted = open_note(disk.as_ref(), &layout, &key, || format_of(disk.as_ref(), &layout.journal()))?;
    let formats = Formats { noted: noted.format, new: if create { format } else { ASSUMED_FORMAT } };
    let (mut ring, note) = read_keys(disk.as_ref(), &layout, key, noted.given)?;
    let mut report = OpenReport::default();
    let others = OtherProcesses::probe(disk.as_ref(), &layout)?;
    if node && others.have_node() {
        return Err(OpenError::Node { path: dir.to_owned() });
    }
    let registration = Registration::new(&disk, &layout)?;
    // A node must be registered: two nodes that could not see each other would count as two replicas.
    if node {
        registration.enter()?;
    }
    reserve::keep(disk.as_ref(), &layout);
    let (journal, state) = load_state(&disk, &layout, (others, lock), (formats, node), &mut report)?;
    state.services().iter().for_each(|service| ring.learn(service));
    state.snapshots.values().for_each(|s| ring.note_owner(&s.manifest.service, s.manifest.key));
    let defined = if note.on_disk { BTreeSet::new() } else { defined_services(disk.as_ref(), &layout)? };
    if !note.on_disk {
        compare_keys(&layout, &state, &ring, &defined)?;
    }
    if let Some(reason) = &report.rebuilt {
        tracing::warn!(store = %dir.display(), reason, "rebuilt the journal from packs and manifests");
    }
    for bad in &report.bad {
        tracing::warn!(path = %bad.path.display(), reason = bad.reason, "a store file is missing or damaged");
    }
    overlay.freeze();
    let keys = Arc::new(Keys::new(ring, note.own.then(|| (disk.clone(), layout.clone())), note.on_disk));
    // No snapshot of such services keeps an older cluster secret in use, so it may be forgotten before the next write.
    if node
        && note.is_older
        && !defined.is_empty()
        && let Err(error) = keys.note_given_key(&disk, &layout)
    {
        tracing::warn!(%error, "cannot update the key note yet");
    }
    let pack_store = PackStore::new(disk, layout, keys, zstd_level);
    let catalog = Arc::new(Catalog::new(pack_store, journal, state, registration, report.bad.clone()));
    forget_all_unused_keys(&catalog);
    Ok(Parts {
        writer: Arc::new(Writer::new(catalog.clone())),
        incoming: Arc::new(Incoming::new(catalog.clone())),
        fragments: FragmentOpener::new(catalog.clone()),
        scrubbed: ScrubSummary::default(),
        catalog,
        report,
    })
}

/// Loads the journal and the visible state. A process that is alone, or finds a dead process, runs recovery under the
/// commit lock. No commit is in progress then, so recovery cannot remove a live process's files.
///
/// Recovery lists all packs, so a command skips it in a large store that was closed cleanly. A node does not, because
/// it reports its packs to its peers.
fn load_state(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    (mut others, mut lock): (OtherProcesses, Box<dyn DiskLock>),
    (formats, is_node): (Formats, bool),
    report: &mut OpenReport,
) -> Result<(Journal, State), Fault> {
    let (mut journal, mut condition) = Journal::open(disk, layout)?;
    let is_sound =
        others.dead.is_empty() && condition == Condition::Intact && journal.format() == formats.noted;
    let contents = journal.contents();
    let is_large = !contents.paging.open.is_empty() || contents.packs.len() > limits::SCANNED_PACKS_MAX;
    if is_sound && others.living.is_empty() && is_large && !is_node && formats.noted.journals_pages() {
        if let Some(state) = join(disk, layout, &mut journal, true)? {
            report.swept = sweep_temporaries(disk.as_ref(), layout, &others)?;
            return Ok((journal, state));
        }
    } else if is_sound && !others.living.is_empty() {
        drop(lock);
        if let Some(state) = join(disk, layout, &mut journal, false)? {
            return Ok((journal, state));
        }
        lock = lock_dir(disk.as_ref(), layout.root(), limits::COMMIT_LOCK_PATIENCE)?;
        others = OtherProcesses::probe(disk.as_ref(), layout)?;
        (journal, condition) = Journal::open(disk, layout)?;
    }
    report.swept = sweep_temporaries(disk.as_ref(), layout, &others)?;
    let pins = others.pins(disk.as_ref(), layout);
    let state = reconcile(disk, layout, &mut journal, (condition, &pins), formats, report)?;
    report.swept += sweep_incoming(disk.as_ref(), layout, &state);
    // Remove these last, so that an interrupted recovery is repeated by the next open.
    for dead in &others.dead {
        let path = layout.process_file(dead);
        match disk.remove(&path) {
            // The process exited cleanly between the listing and the lock attempt.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            outcome => outcome.during("remove", &path)?,
        }
    }
    drop(lock);
    Ok((journal, state))
}

/// A store's directory contains at least one of these names.
const MARKS: [&str; 5] = ["packs", "manifests", "journal", "tmp", "processes"];
/// Entries allowed in the directory of a new store. File systems create the first at their root, and the second is
/// what a user keeps of an earlier store.
const HARMLESS: [&str; 2] = ["lost+found", "keys"];

/// Makes a directory's own entry durable, even if it already existed, because its creator may not have done so. A
/// user who cannot read the parent did not create it.
fn sync_name(disk: &dyn Disk, dir: &Path) -> Result<(), Fault> {
    let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) else { return Ok(()) };
    match disk.sync_folder(parent) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        outcome => outcome.during("sync", parent),
    }
}

/// Checks that the directory is or may become a store, locks it, and creates its subdirectories.
fn prepare(disk: &Arc<dyn Disk>, layout: &Layout, create: bool) -> Result<Box<dyn DiskLock>, OpenError> {
    let root = layout.root();
    let not_found = || OpenError::NotFound { path: root.to_owned() };
    let entries = match disk.list(root) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            if !create {
                return Err(not_found());
            }
            disk.create_dir(root)?;
            Vec::new()
        }
        Err(error) => Err(error).during("list", root)?,
    };
    if !entries.iter().any(|entry| MARKS.contains(&entry.name.as_str())) {
        if entries.iter().any(|entry| !HARMLESS.contains(&entry.name.as_str())) {
            return Err(OpenError::Foreign { path: root.to_owned() });
        }
        if !create {
            return Err(not_found());
        }
        sync_name(disk.as_ref(), root)?;
    }
    let lock = lock_dir(disk.as_ref(), root, limits::COMMIT_LOCK_PATIENCE)?;
    for dir in [layout.packs(), layout.manifests(), layout.all_temporaries(), layout.processes()] {
        disk.create_folder(&dir).map_err(|error| match Fault::listing(&dir, error) {
            Fault::Disk { path, source, .. } => Fault::Disk { doing: "create", path, source },
            damage => damage,
        })?;
    }
    // Sync before writing anything else: the next open recognises a store by these subdirectories.
    disk.sync_dir(root)?;
    Ok(lock)
}

/// The services with a definition. Their keys are given to the store only once it is open.
fn defined_services(disk: &dyn Disk, layout: &Layout) -> Result<BTreeSet<ServiceName>, Fault> {
    let files = list_if_exists(disk, &layout.definitions())?.unwrap_or_default();
    Ok(files.iter().filter_map(|file| file.name.split_once('.')?.0.parse().ok()).collect())
}

/// Checks the keys against the manifests, for a store whose key note does not identify its secret.
fn compare_keys(
    layout: &Layout,
    state: &State,
    ring: &KeyRing,
    defined: &BTreeSet<ServiceName>,
) -> Result<(), OpenError> {
    if ring.newest_root().is_none() {
        return Ok(());
    }
    let is_derived = |service| !ring.has_own(service) && !defined.contains(service);
    let derived = state.snapshots.values().filter(|snapshot| is_derived(&snapshot.manifest.service));
    let mut ids = derived.map(|snapshot| snapshot.manifest.key).peekable();
    if ids.peek().is_none() || ids.any(|id| ring.find(id).is_some()) {
        Ok(())
    } else {
        Err(OpenError::WrongKey { path: layout.root().to_owned() })
    }
}
