//! The record of a key change that proceeds in steps. Until the last step, the oldest packs of a base are encrypted
//! under former keys, which an extension of the manifests of its generation lists.

use crate::{Extension, KeyId, ManifestV2, VersionedManifest};

const TAG: u32 = u32::from_be_bytes(*b"keys");

/// The key of a base's packs whose numbers are below `end`, and not below the `end` of the entry before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerKey {
    /// The key.
    pub key: KeyId,
    /// The number of the first pack under the next key.
    pub end: u64,
}

fn decode(entry: &[u8]) -> Option<FormerKey> {
    let (key, end) = entry.split_first_chunk()?;
    Some(FormerKey { key: KeyId::from_bytes(*key), end: u64::from_le_bytes(end.try_into().ok()?) })
}

/// The former keys of a snapshot's base, oldest first.
#[must_use]
pub fn former_keys(manifest: &VersionedManifest) -> Vec<FormerKey> {
    let extensions = manifest.v2.iter().flat_map(|v2| &v2.extensions);
    extensions.filter(|it| it.tag == TAG).flat_map(|it| it.bytes.chunks(16)).filter_map(decode).collect()
}

/// All keys that a snapshot needs, oldest first.
#[must_use]
pub fn needed_keys(manifest: &VersionedManifest) -> Vec<KeyId> {
    former_keys(manifest).iter().map(|former| former.key).chain([manifest.key]).collect()
}

/// Replaces the former keys in the fields of a manifest.
pub fn set_former_keys(v2: &mut ManifestV2, keys: &[FormerKey]) {
    v2.extensions.retain(|extension| extension.tag != TAG);
    if !keys.is_empty() {
        let bytes = keys.iter().flat_map(|it| [*it.key.as_bytes(), it.end.to_le_bytes()]).flatten().collect();
        v2.extensions.push(Extension { tag: TAG, bytes });
        v2.extensions.sort_by_key(|extension| extension.tag);
    }
}
