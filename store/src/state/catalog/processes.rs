//! The processes that have a store open. Each holds a lock on its own process file, which lists its pins. An unlocked
//! file therefore belongs to a dead process.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock};

use sustain_base::error_chain;

use crate::error::{DiskContext, ErrorKind, Fault, is_no_file};
use crate::limits;
use crate::sys::disk::{Disk, DiskFile, DiskLock};
use crate::sys::layout::Layout;
use crate::sys::lock::fault;
use crate::sys::reserve::with_reserve;
use crate::sys::temporary::new_name;

/// A pinned item: a pack that is being read, a page with all its packs, or the base of a generation that is being
/// pushed to.
pub(crate) type Pinned = [u8; PIN_BYTES];
/// The size of a pin in a process file. Each pin has its own slot, which is zero when free. A concurrent reader
/// either sees a complete pin, or races with a writer that does not rely on the pin yet.
pub(crate) const PIN_BYTES: usize = 32;

/// The prefix of nodes' process file names.
const NODE: &str = "node-";
/// Follows the process id in the names of processes that can use format 2.
const CURRENT: &str = "-v2";

/// Generates this process's name in a store: the process id for readability, and a random suffix for uniqueness.
pub(crate) fn new_process(node: bool) -> Result<String, Fault> {
    new_name(&format!("{}{}{CURRENT}", if node { NODE } else { "" }, std::process::id()))
}

/// This process's locked file.
#[derive(Debug)]
struct Entry {
    file: Box<dyn DiskFile>,
    _lock: Box<dyn DiskLock>,
}

impl Entry {
    fn make(disk: &dyn Disk, layout: &Layout) -> Result<Self, Fault> {
        let path = layout.process_file(layout.process());
        let file = disk.create(&path).during("create", &path)?;
        // On a full disk, pins must fit in whatever space was allocated.
        let _ = file.write_at(0, &[0; limits::PROCESS_FILE_BYTES]);
        match disk.lock(&path) {
            Ok(lock) => Ok(Self { file, _lock: lock }),
            Err(error) => {
                let _ = disk.remove(&path);
                Err(fault(&path, error))
            }
        }
    }
}

/// This process's registration with the store, which ends when it is dropped.
///
/// On a full disk there may be no space for the process file. The process can still read, but other processes may
/// remove what it reads, which causes an error and never wrong data. It registers as soon as there is space.
#[derive(Debug)]
pub(crate) struct Registration {
    disk: Arc<dyn Disk>,
    layout: Layout,
    entry: OnceLock<Entry>,
}

impl Registration {
    /// Registers this process and creates its temporary directory. The caller holds the commit lock.
    pub(crate) fn new(disk: &Arc<dyn Disk>, layout: &Layout) -> Result<Self, Fault> {
        let registration = Self { disk: disk.clone(), layout: layout.clone(), entry: OnceLock::new() };
        match registration.enter() {
            Err(fault) if fault.kind() == ErrorKind::NoSpace => {
                tracing::warn!(error = error_chain(&fault), "cannot publish pins to other processes");
            }
            other => other?,
        }
        Ok(registration)
    }

    /// Whether other processes can see this one.
    pub(crate) fn is_entered(&self) -> bool {
        self.entry.get().is_some()
    }

    /// Registers this process unless it is already registered. The caller holds the commit lock.
    pub(crate) fn enter(&self) -> Result<(), Fault> {
        let (disk, layout) = (self.disk.as_ref(), &self.layout);
        if self.is_entered() {
            return Ok(());
        }
        let entry = with_reserve(disk, layout, || Entry::make(disk, layout))?;
        // The commit lock prevents a concurrent set.
        let _ = self.entry.set(entry);
        let dir = layout.temporaries();
        match disk.create_dir(&dir) {
            // Creating a temporary file retries this.
            Err(fault) if fault.kind() == ErrorKind::NoSpace => Ok(()),
            other => other,
        }
    }

    /// Writes pins to the process file, if it exists.
    pub(crate) fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.entry.get().map_or(Ok(()), |entry| entry.file.write_at(offset, bytes))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The next open removes whatever remains.
        let dir = self.layout.temporaries();
        for file in self.disk.list(&dir).unwrap_or_default() {
            let _ = self.disk.remove(&dir.join(file.name));
        }
        let _ = self.disk.remove_folder(&dir);
        let _ = self.disk.remove(&self.layout.process_file(self.layout.process()));
    }
}

/// The other processes.
#[derive(Debug, Default)]
pub(crate) struct OtherProcesses {
    pub(crate) living: Vec<String>,
    pub(crate) dead: Vec<String>,
}

impl OtherProcesses {
    /// Determines which processes are alive. The caller holds the commit lock, so no other process is probing or
    /// registering.
    pub(crate) fn probe(disk: &dyn Disk, layout: &Layout) -> Result<Self, Fault> {
        let dir = layout.processes();
        let mut others = Self::default();
        for entry in disk.list(&dir).during("list", &dir)? {
            if entry.folder || entry.name == layout.process() {
                continue;
            }
            let path = layout.process_file(&entry.name);
            match disk.lock(&path) {
                Ok(_free) => others.dead.push(entry.name),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => others.living.push(entry.name),
                // The process has exited cleanly.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if is_no_file(&error) => {
                    tracing::warn!(path = %path.display(), "ignoring an entry that is not a process file");
                }
                Err(error) => return Err(fault(&path, error)),
            }
        }
        Ok(others)
    }

    /// Whether one of the live processes is a node.
    pub(crate) fn have_node(&self) -> bool {
        self.living.iter().any(|name| name.starts_with(NODE))
    }

    /// Finds a live process of a release that knows only format 1, and returns its id if its name has one.
    #[expect(
        clippy::option_option,
        reason = "the id is optional information about the process that was found"
    )]
    pub(crate) fn of_older_release(&self) -> Option<Option<u32>> {
        let name = self.living.iter().find(|name| !name.contains(CURRENT))?;
        Some(name.trim_start_matches(NODE).split('-').next().and_then(|id| id.parse().ok()))
    }

    /// Reads the live processes' pins. The caller holds the commit lock and has already committed the drop of what it
    /// wants to remove, so a process that pins later sees the drop.
    pub(crate) fn pins(&self, disk: &dyn Disk, layout: &Layout) -> OtherPins {
        let mut pins = BTreeSet::new();
        for name in &self.living {
            match read_pins(disk, layout, name) {
                Ok(found) => pins.extend(found),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(process = name, %error, "cannot read a process's pins; no packs will be removed");
                    return OtherPins::Everything;
                }
            }
        }
        OtherPins::These(pins)
    }
}

/// The pins of other processes.
#[derive(Debug)]
pub(crate) enum OtherPins {
    These(BTreeSet<Pinned>),
    /// The pins are unknown, so everything counts as pinned.
    Everything,
}

impl OtherPins {
    pub(crate) fn has(&self, pinned: &Pinned) -> bool {
        match self {
            Self::These(pins) => pins.contains(pinned),
            Self::Everything => true,
        }
    }
}

fn read_pins(disk: &dyn Disk, layout: &Layout, name: &str) -> io::Result<Vec<Pinned>> {
    let file = disk.open(&layout.process_file(name), false)?;
    let bytes = file.bytes()?;
    if bytes > limits::PROCESS_FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut all = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
    file.read_at(0, &mut all)?;
    let pins = all.as_chunks::<PIN_BYTES>().0.iter().copied();
    Ok(pins.filter(|pin| *pin != [0; PIN_BYTES]).collect())
}
