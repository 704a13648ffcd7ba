//! Erasure coding: encodes a fragment from a complete pack, or rebuilds a pack or fragment from other fragments.

use sustain_store::{Pace, StoredSheet};

use super::incoming::Kind;
use super::{ReplicaStore, ReplicaStoreError};
use crate::replication::logic::{Part, Which};

impl ReplicaStore {
    /// Builds `part` from parts that are present, synced or not. The caller must then sync it.
    pub(crate) fn build_part(&self, part: &Part, from: &[Part]) -> Result<(), ReplicaStoreError> {
        let (_, pack) = self.listed(&part.pack).ok_or(ReplicaStoreError::Unlisted { part: *part })?;
        let sheet = self.sheet(&pack)?.ok_or(ReplicaStoreError::NoSheet { pack: pack.id })?;
        match part.which {
            Which::Whole => self.rebuild_pack(sheet, from),
            Which::Fragment(index) if from.contains(&pack.whole()) => {
                self.encode_fragment(part, sheet, index)
            }
            Which::Fragment(index) => self.rebuild_fragment(part, sheet, index, from),
        }
    }

    fn rebuild_pack(&self, sheet: StoredSheet, from: &[Part]) -> Result<(), ReplicaStoreError> {
        if self.store.has_pack(&sheet.sheet.pack.id) {
            return Ok(());
        }
        let builder = self.fragments.build_pack(&sheet.sheet)?;
        for receiver in from.iter().filter_map(|part| self.incoming(part)) {
            if let Kind::Fragment(receiver) = &receiver.kind {
                builder.add_received(receiver)?;
            }
        }
        builder.finish()?;
        Ok(())
    }

    fn encode_fragment(&self, part: &Part, sheet: StoredSheet, index: u8) -> Result<(), ReplicaStoreError> {
        let pack = sheet.sheet.pack;
        let whole = Part { pack: pack.id, which: Which::Whole };
        if let Some(receiver) = self.incoming(&whole).filter(|_| !self.store.has_pack(&pack.id))
            && let Kind::Pack(receiver) = &receiver.kind
        {
            // The pack is received but not yet synced; it was about to be.
            self.store.keep_received(std::slice::from_ref(receiver))?;
        }
        let mut bytes = Vec::with_capacity(sheet.sheet.cut.fragment_bytes(pack.bytes) as usize);
        self.store.make_fragments(&sheet.sheet, &[index], Pace::Behind, &mut |_, made| {
            bytes.extend_from_slice(made);
            Ok(())
        })?;
        let appended = self.fragments.put(&sheet, index, &bytes)?;
        self.appended.lock().insert(*part, appended);
        Ok(())
    }

    fn rebuild_fragment(
        &self,
        part: &Part,
        sheet: StoredSheet,
        index: u8,
        from: &[Part],
    ) -> Result<(), ReplicaStoreError> {
        let builder = self.fragments.build_fragment(sheet, index)?;
        for receiver in from.iter().filter_map(|part| self.incoming(part)) {
            if let Kind::Fragment(receiver) = &receiver.kind {
                builder.add_received(receiver)?;
            }
        }
        let appended = builder.finish()?;
        self.appended.lock().insert(*part, appended);
        Ok(())
    }
}
