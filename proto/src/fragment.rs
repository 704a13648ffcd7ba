//! Erasure coding parameters, and the fragment manifest ([`Sheet`]) that lists a pack's fragments.
//!
//! A pack is split into *extents* of equal size; the last may be shorter. Each extent is split into `needed`
//! zero-padded shards of equal size, which a Reed–Solomon code extends to `total` shards. Fragment i is the
//! concatenation of shard i of every extent, so a range of the pack can be rebuilt from the corresponding range of
//! any `needed` fragments.

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{FragmentId, PackId, PackRef, ServiceName, bounded, limits};

const FORMAT: Format =
    Format { name: "fragment manifest", magic: *b"SUSF", version: 1, bytes_max: limits::SHEET_BYTES_MAX };

/// Invalid coding parameters, or an invalid fragment manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    /// The parameters do not describe a valid code.
    #[error("invalid erasure code: {needed} of {total} fragments, extents of {extent_bytes} bytes")]
    Code {
        /// Fragments needed.
        needed: u8,
        /// Total number of fragments.
        total: u8,
        /// Extent size in bytes.
        extent_bytes: u32,
    },
    /// The manifest lists the wrong number of fragments.
    #[error("fragment manifest lists {found} fragments instead of {total}")]
    Names {
        /// Total number of fragments.
        total: u8,
        /// Number of fragments listed.
        found: usize,
    },
    /// The pack exceeds the size limit.
    #[error("pack is too large: {bytes} bytes (limit {max})", max = limits::PACK_BYTES_MAX)]
    Pack {
        /// Its size.
        bytes: u64,
    },
}

/// Erasure coding parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cut {
    /// Fragments needed to rebuild a pack (k). At least 2: with 1, each fragment would be a full copy.
    pub needed: u8,
    /// Number of distinct fragments (m), at least `needed`.
    pub total: u8,
    /// Bytes of a pack that are encoded at a time; at most [`limits::EXTENT_BYTES_MAX`].
    pub extent_bytes: u32,
}

impl Cut {
    /// Parameters for which each shard is exactly one hash group, which is twice as fast as shards that straddle
    /// groups. Returns `None` if they are invalid, for example if the extent would be too large.
    #[must_use]
    pub const fn in_groups(needed: u8, total: u8) -> Option<Self> {
        let cut = Self { needed, total, extent_bytes: needed as u32 * limits::GROUP_BYTES as u32 };
        if cut.check().is_ok() { Some(cut) } else { None }
    }

    /// Validates the parameters.
    ///
    /// # Errors
    /// If they do not describe a valid code.
    pub const fn check(&self) -> Result<(), CutError> {
        let Self { needed, total, extent_bytes } = *self;
        let fits = extent_bytes >= limits::EXTENT_BYTES_MIN && extent_bytes <= limits::EXTENT_BYTES_MAX;
        if needed >= 2 && total >= needed && fits {
            Ok(())
        } else {
            Err(CutError::Code { needed, total, extent_bytes })
        }
    }

    /// The shard size for an extent of `extent_bytes`.
    #[must_use]
    pub const fn shard_bytes(&self, extent_bytes: u64) -> u64 {
        extent_bytes.div_ceil(self.needed as u64)
    }

    /// The fragment size for a pack of `pack_bytes`.
    #[must_use]
    pub const fn fragment_bytes(&self, pack_bytes: u64) -> u64 {
        let extent = self.extent_bytes as u64;
        pack_bytes / extent * self.shard_bytes(extent) + self.shard_bytes(pack_bytes % extent)
    }
}

/// A fragment manifest: the ids of all fragments of a pack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sheet {
    /// The service that owns the pack.
    pub service: ServiceName,
    /// The pack.
    pub pack: PackRef,
    /// The coding parameters.
    pub cut: Cut,
    /// The `cut.total` fragment ids, by index.
    #[serde(deserialize_with = "bounded::list::<_, _, { u8::MAX as usize }>")]
    pub fragments: Vec<FragmentId>,
}

impl Sheet {
    /// Encodes the manifest. Its creator signs these bytes.
    ///
    /// # Errors
    /// Never for a manifest that passes [`Sheet::check`].
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(FORMAT, self)
    }

    /// Decodes a manifest. The caller must then call [`Sheet::check`].
    ///
    /// # Errors
    /// If the input is not exactly one fragment manifest of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(FORMAT, bytes)
    }

    /// Checks the coding parameters, the fragment count and the pack size.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check(&self) -> Result<(), CutError> {
        self.cut.check()?;
        if self.fragments.len() != usize::from(self.cut.total) {
            return Err(CutError::Names { total: self.cut.total, found: self.fragments.len() });
        }
        if self.pack.bytes > limits::PACK_BYTES_MAX {
            return Err(CutError::Pack { bytes: self.pack.bytes });
        }
        Ok(())
    }
}

/// A unit of storage and transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Piece {
    /// A complete pack.
    Pack(PackId),
    /// A fragment of a pack.
    Fragment(FragmentId),
}

impl Piece {
    /// The BLAKE3 hash of the piece, which is its id.
    #[must_use]
    pub const fn root(&self) -> &[u8; 32] {
        match self {
            Self::Pack(id) => id.as_bytes(),
            Self::Fragment(id) => id.as_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: Cut = Cut { needed: 6, total: 24, extent_bytes: 256 << 10 };

    fn sheet() -> Sheet {
        Sheet {
            service: ServiceName::new("mail").unwrap(),
            pack: PackRef { id: PackId::of(b"pack"), bytes: 1_000_000 },
            cut: CUT,
            fragments: (0..24).map(|number| FragmentId::of(&[number])).collect(),
        }
    }

    #[test]
    fn fragment_has_one_shard_per_extent() {
        assert_eq!(CUT.fragment_bytes(0), 0);
        assert_eq!(CUT.fragment_bytes(1), 1);
        assert_eq!(CUT.fragment_bytes(256 << 10), 43_691);
        assert_eq!(CUT.fragment_bytes((256 << 10) + 7), 43_693);
    }

    #[test]
    fn group_aligned_code_has_one_group_per_shard() {
        let cut = Cut::in_groups(6, 24).unwrap();
        assert_eq!(cut.shard_bytes(u64::from(cut.extent_bytes)), limits::GROUP_BYTES);
        assert_eq!(Cut::in_groups(1, 24), None);
        assert_eq!(Cut::in_groups(65, 255), None, "exceeds the extent limit");
    }

    #[test]
    fn manifest_round_trips() {
        let sheet = sheet();
        sheet.check().unwrap();
        let bytes = sheet.encode().unwrap();
        assert_eq!(Sheet::decode(&bytes).unwrap(), sheet);
        assert!(Sheet::decode(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn inconsistent_manifest_is_rejected() {
        let refused = |change: fn(&mut Sheet)| {
            let mut sheet = sheet();
            change(&mut sheet);
            sheet.check().unwrap_err()
        };
        assert_eq!(refused(|sheet| sheet.fragments.truncate(23)), CutError::Names { total: 24, found: 23 });
        let too_large = limits::PACK_BYTES_MAX + 1;
        assert_eq!(
            refused(|sheet| sheet.pack.bytes = limits::PACK_BYTES_MAX + 1),
            CutError::Pack { bytes: too_large }
        );
        for cut in [
            Cut { needed: 1, ..CUT },
            Cut { needed: 25, ..CUT },
            Cut { extent_bytes: 0, ..CUT },
            Cut { extent_bytes: u32::MAX, ..CUT },
        ] {
            assert!(matches!(cut.check(), Err(CutError::Code { .. })), "{cut:?}");
        }
    }

    #[test]
    fn largest_manifest_fits() {
        let mut sheet = sheet();
        sheet.service = ServiceName::new("m".repeat(limits::SERVICE_NAME_BYTES_MAX)).unwrap();
        sheet.cut.total = u8::MAX;
        sheet.fragments = vec![FragmentId::of(b"fragment"); usize::from(u8::MAX)];
        sheet.check().unwrap();
        assert!(sheet.encode().unwrap().len() <= limits::SHEET_BYTES_MAX);
    }
}
