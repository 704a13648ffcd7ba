//! The quarantine directory, `aside/`. A quarantined pack counts as absent, so that it is received again. Until then,
//! its intact blocks remain readable.
//!
//! ```text
//! packs/ab/ID.pack ─────── hash mismatch ──────▶ aside/ID.pack, aside/ID.reason
//!        ▲                                              │
//!        └── received or pushed again ── removes ───────┴── no snapshot lists it ── removes
//! ```
//!
//! The directory holds only packs that snapshots list, and each is moved rather than copied. It therefore takes no
//! extra space, and nothing is removed from it while a snapshot needs it.

use std::collections::BTreeSet;
use std::io;

use sustain_base::error_chain;
use sustain_proto::PackId;

use super::PackStore;
use crate::error::{DiskContext, Fault};
use crate::limits;
use crate::sys::disk::{Disk, list_if_exists};
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;

/// Hashes a pack file as the device has it, and returns a description of the damage, if there is any.
pub(crate) fn damage(pack_store: &PackStore, id: &PackId) -> Result<Option<String>, Fault> {
    let mut scratch = Vec::with_capacity(limits::PACK_BUFFER_BYTES);
    let read = pack_store.open(id).and_then(|file| {
        file.forget_cached();
        file.check_hash(*id, &mut scratch, |_| Ok(()))
    });
    match read {
        Ok(()) => Ok(None),
        Err(Fault::Damaged { reason, .. }) => Ok(Some(reason)),
        Err(fault) if fault.is_unreadable() => Ok(Some(error_chain(&fault))),
        Err(fault) => Err(fault),
    }
}

/// Moves a pack file into quarantine, if it exists, and records the reason.
pub(crate) fn add(pack_store: &PackStore, id: &PackId, reason: &str) -> Result<(), Fault> {
    let (dir, path) = (pack_store.layout.quarantine(), pack_store.layout.pack(id));
    // The pack is missing or already quarantined.
    if pack_store.disk.open(&path, false).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }
    pack_store.disk.create_dir(&dir)?;
    pack_store.disk.sync_dir(pack_store.layout.root())?;
    let quarantined = pack_store.layout.quarantined_pack(id);
    pack_store.disk.rename(&path, &quarantined).during("rename to", &quarantined)?;
    // A full disk must not prevent the quarantine, so the reason is optional.
    if let Err(error) = write_reason(pack_store, id, reason) {
        tracing::debug!(%error, "cannot record why a pack was quarantined");
    }
    pack_store.disk.sync_dir(&dir)?;
    pack_store.disk.sync_dir(&pack_store.layout.pack_dir(id))
}

/// Moves a pack file back from quarantine.
pub(crate) fn take_out(pack_store: &PackStore, id: &PackId) -> Result<(), Fault> {
    let dirs = BTreeSet::from([pack_store.layout.pack_dir(id)]);
    let path = pack_store.layout.pack(id);
    pack_store.create_pack_dirs(&dirs)?;
    pack_store.disk.rename(&pack_store.layout.quarantined_pack(id), &path).during("rename to", &path)?;
    pack_store.sync_pack_dirs(dirs)?;
    pack_store.disk.sync_dir(&pack_store.layout.quarantine())
}

fn write_reason(pack_store: &PackStore, id: &PackId, reason: &str) -> Result<(), Fault> {
    let most = reason.len().min(limits::ASIDE_REASON_BYTES_MAX);
    let end = (0..=most).rev().find(|end| reason.is_char_boundary(*end)).unwrap_or(0);
    TemporaryFile::write(&pack_store.disk, &pack_store.layout, "reason", &reason.as_bytes()[..end])?
        .rename(&pack_store.layout.quarantine_reason(id))
}

/// Returns why a pack was quarantined, or `None` if it is not in quarantine.
pub(crate) fn reason(disk: &dyn Disk, layout: &Layout, id: &PackId) -> Option<String> {
    disk.open(&layout.quarantined_pack(id), false).ok()?;
    Some(read_reason(disk, layout, id).unwrap_or_else(|| "it is damaged".to_owned()))
}

/// Reads the reason file.
fn read_reason(disk: &dyn Disk, layout: &Layout, id: &PackId) -> Option<String> {
    let text =
        disk.read_file(&layout.quarantine_reason(id), limits::ASIDE_REASON_BYTES_MAX, "reason").ok()?;
    String::from_utf8(text).ok()
}

/// Lists the quarantined packs, and removes reason files that a power cut left without their pack.
pub(crate) fn list(disk: &dyn Disk, layout: &Layout) -> Result<BTreeSet<PackId>, Fault> {
    let dir = layout.quarantine();
    let entries = list_if_exists(disk, &dir)?.unwrap_or_default();
    let names = || entries.iter().filter(|entry| !entry.folder).map(|entry| entry.name.as_str());
    let packs: BTreeSet<PackId> = names().filter_map(Layout::parse_pack).collect();
    for id in names().filter_map(Layout::parse_reason).filter(|id| !packs.contains(id)) {
        remove(disk, layout, &id);
    }
    Ok(packs)
}

/// Removes a quarantined pack. After a failure, the next open removes it.
pub(crate) fn remove(disk: &dyn Disk, layout: &Layout, id: &PackId) {
    for path in [layout.quarantine_reason(id), layout.quarantined_pack(id)] {
        match disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(path = %path.display(), %error, "cannot remove a quarantined file yet");
            }
            _ => {}
        }
    }
}
