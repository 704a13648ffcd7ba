//! Receives packs group by group, in any order and from several peers at once.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::limits::{GROUP_BYTES, PACK_BYTES_MAX};
use sustain_proto::{GroupList, GroupValue, PackId, PackRef, group_value};

use super::group_file::{GroupFile, Received};
use super::import::ImportError;
use super::incoming::{Incoming, IncomingFile};
use super::pack::{check_directory, commit_packs};
use crate::error::{DiskContext, Fault, ReadError};
use crate::limits;
use crate::read::query::read_pack;
use crate::state::catalog::Catalog;
use crate::sys::parallel::concurrently;

/// Receives a pack group by group. Dropping it keeps the received groups, so that a later receiver can resume.
pub struct GroupReceiver {
    pack: PackRef,
    groups: GroupFile,
    file: IncomingFile,
    /// Set once the file has been removed.
    discarded: Mutex<bool>,
}

impl fmt::Debug for GroupReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupReceiver").field("pack", &self.pack.id).finish_non_exhaustive()
    }
}

/// Implements [`Store::receive_groups`](crate::Store::receive_groups).
pub(crate) fn receive_groups(
    incoming: &Arc<Incoming>,
    pack: PackRef,
    list: GroupList,
) -> Result<Option<Arc<GroupReceiver>>, ImportError> {
    let PackRef { id, bytes } = pack;
    if bytes > PACK_BYTES_MAX || list.bytes() != bytes {
        return Err(ImportError::PackTooLarge { id, bytes, bytes_max: PACK_BYTES_MAX.min(list.bytes()) });
    }
    let known = || {
        let known = incoming.receiver(&id);
        known.filter(|receiver| receiver.pack == pack && !*receiver.discarded.lock())
    };
    if let Some(receiver) = known() {
        return Ok(Some(receiver));
    }
    let Some(file) = IncomingFile::open(incoming, pack)? else { return Ok(None) };
    // Another thread may have claimed the pack a moment earlier.
    let is_late = matches!(file, IncomingFile::Temporary(_));
    if let Some(receiver) = is_late.then(known).flatten() {
        return Ok(Some(receiver));
    }
    let (groups, file_bytes) = GroupFile::resume(file.path(), file.share(), list)?;
    if file_bytes > bytes {
        file.file().set_bytes(bytes).during("truncate", &file.path())?;
    }

    let is_kept = matches!(file, IncomingFile::Kept { .. });
    let receiver = Arc::new(GroupReceiver { pack, groups, file, discarded: Mutex::new(false) });
    if is_kept {
        incoming.note(&id, &receiver);
    }
    Ok(Some(receiver))
}

/// Implements [`Store::keep_received`](crate::Store::keep_received).
pub(crate) fn keep_received(catalog: &Catalog, receivers: &[Arc<GroupReceiver>]) -> Result<(), ImportError> {
    concurrently(receivers, |receiver| receiver.sync())?;
    let mut checked = Vec::with_capacity(receivers.len());
    for receiver in receivers {
        match check_directory(&catalog.keys, receiver.pack.id, &receiver.file.path(), receiver.file.file()) {
            Ok(directory) => checked.push((receiver.pack, &receiver.file, directory.map(Arc::new))),
            Err(error) => {
                receiver.file.remove();
                return Err(error);
            }
        }
    }
    Ok(commit_packs(catalog, checked)?)
}

/// Implements [`Store::pack_groups`](crate::Store::pack_groups).
pub(crate) fn pack_groups(catalog: &Catalog, id: PackId) -> Result<Vec<GroupValue>, ReadError> {
    let reader = read_pack(catalog, id)?;
    let mut values = Vec::with_capacity(sustain_proto::group_count(reader.len()));
    let mut buffer = Vec::with_capacity(limits::PACK_BUFFER_BYTES);
    let mut at = 0;
    while at < reader.len() {
        let part = (reader.len() - at).min(GROUP_BYTES);
        buffer.resize(part as usize, 0);
        reader.read_at(at, &mut buffer)?;
        values.push(group_value(at, &buffer));
        at += part;
    }
    Ok(values)
}

impl GroupReceiver {
    /// The pack.
    #[must_use]
    pub fn pack(&self) -> PackRef {
        self.pack
    }

    /// For each group, whether it has been received.
    #[must_use]
    pub fn here(&self) -> Vec<bool> {
        self.groups.present()
    }

    /// The size of a group in bytes; 0 if there is no such group.
    #[must_use]
    pub fn group_bytes(&self, group: usize) -> usize {
        let range = self.groups.list().range(group);
        (range.end - range.start) as usize
    }

    /// Verifies and writes a group.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, ImportError> {
        Ok(self.groups.write(group, bytes)?)
    }

    /// The group list.
    #[must_use]
    pub fn list(&self) -> &GroupList {
        self.groups.list()
    }

    /// Fills the buffer from this offset if that range has been received, and returns whether it has.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<bool, Fault> {
        self.groups.read_if_present(offset, buf)
    }

    /// Removes the received data. A later receiver of the pack starts from scratch.
    pub fn discard(&self) {
        let mut discarded = self.discarded.lock();
        if !std::mem::replace(&mut *discarded, true) {
            self.file.remove();
        }
    }

    /// Whether all groups have been received.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.groups.missing() == 0
    }

    fn sync(&self) -> Result<(), ImportError> {
        let PackRef { id, .. } = self.pack;
        if *self.discarded.lock() {
            return Err(ImportError::PackDamaged { id, reason: "it was discarded".to_owned() });
        }
        if !self.is_whole() {
            let reason = format!("{} groups have not been received", self.groups.missing());
            return Err(ImportError::PackDamaged { id, reason });
        }
        self.file.file().sync().during("sync", &self.file.path()).map_err(|fault| {
            // The kernel may now consider the lost pages clean, so a second sync would wrongly succeed.
            self.discard();
            fault.into()
        })
    }
}
