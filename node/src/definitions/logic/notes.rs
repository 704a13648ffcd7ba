//! Logic: notes record where keys have gone, into a recovery file or away with a removed node, and which nodes archive.
//!
//! A note never changes, so the notes of two nodes merge by union. It contains fingerprints, and no secret.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_proto::{KeyId, NodeId, ServiceName};
use sustain_store::{ClusterKeys, Secret, Secrets};

use super::fact::ServiceId;

/// The name under which notes are stored. A note is a fact with settings and no keys, which defines no service.
pub(crate) const NAME: &str = "sustain-notes";

const ID_CONTEXT: &str = "sustain 2027 note id v1";
const ACCESS_KEY_CONTEXT: &str = "sustain 2027 access key fingerprint v1";

/// One record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Note {
    Export(Exported),
    Exposure(Exposure),
    Archiving(Archiving),
}

/// Whether a node archives. Its note of the greatest round counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archiving {
    node: NodeId,
    round: u64,
    is_on: bool,
}

fn last_archiving(notes: &[Note]) -> BTreeMap<NodeId, Archiving> {
    let mut all = Vec::new();
    for note in notes {
        if let Note::Archiving(archiving) = note {
            all.push(*archiving);
        }
    }
    all.sort_by_key(|it| (it.round, it.is_on));
    all.into_iter().map(|it| (it.node, it)).collect()
}

/// The nodes that archive, or did so until their removal.
pub(crate) fn archivers(notes: &[Note]) -> Vec<NodeId> {
    last_archiving(notes).into_values().filter(|it| it.is_on).map(|it| it.node).collect()
}

/// Returns the note that says whether a node archives, unless the notes say so already.
pub(crate) fn archiving_note(notes: &[Note], node: NodeId, is_on: bool) -> Option<Note> {
    let last = last_archiving(notes).remove(&node).unwrap_or(Archiving { node, round: 0, is_on: false });
    (last.is_on != is_on)
        .then(|| Note::Archiving(Archiving { node, round: last.round.saturating_add(1), is_on }))
}

/// The ID of the note with this text.
pub(crate) fn id_of(text: &str) -> ServiceId {
    let hash = blake3::derive_key(ID_CONTEXT, text.as_bytes());
    ServiceId(hash.first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes)).max(1))
}

/// The fingerprint of the ID of an archive's access key.
pub(crate) fn access_key_id(id: &str) -> KeyId {
    Secret::from_bytes(blake3::derive_key(ACCESS_KEY_CONTEXT, id.as_bytes())).id()
}

/// What one recovery file has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exported {
    secrets: BTreeSet<KeyId>,
    /// The services of the configuration file.
    services: BTreeSet<ServiceName>,
}

impl Exported {
    pub(crate) fn of(keys: &ClusterKeys, services: BTreeSet<ServiceName>) -> Self {
        let files = keys.secrets.iter().chain(keys.services.values().flatten());
        Self { secrets: files.flat_map(Secrets::iter).map(Secret::id).collect(), services }
    }

    /// Whether one recovery file has all of this. A recovery takes only one.
    pub(crate) fn is_covered_by(&self, notes: &[Note]) -> bool {
        notes.iter().any(|note| match note {
            Note::Export(file) => {
                file.secrets.is_superset(&self.secrets) && file.services.is_superset(&self.services)
            }
            Note::Exposure(_) | Note::Archiving(_) => false,
        })
    }
}

/// Keys that a removed node has had, or can decrypt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exposure {
    removed: NodeId,
    observer: NodeId,
    /// Whether the observer has seen the removal happen. Otherwise, the keys may be younger than the removal.
    is_certain: bool,
    keys: BTreeSet<KeyId>,
}

/// The removal of a node that had the cluster's secret.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Removal {
    pub(crate) node: NodeId,
    pub(crate) by: NodeId,
    /// Whether this process has known the node as a member.
    pub(crate) is_recent: bool,
}

/// The keys that a running node uses.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeysInUse {
    /// The cluster's secrets, newest first.
    pub(crate) cluster: Vec<KeyId>,
    /// The newest secret of each service with a secret file of its own.
    pub(crate) own: BTreeMap<ServiceName, KeyId>,
    /// The key that encrypts each active service whose keys the cluster distributes.
    pub(crate) sealing: BTreeMap<ServiceName, KeyId>,
    /// The distributed keys that encrypt or are about to, also those of deleted services.
    pub(crate) distributed: BTreeSet<KeyId>,
    pub(crate) access_key: Option<KeyId>,
}

/// A change that a removal has made necessary.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rotation {
    ChangeClusterSecret,
    ForgetClusterSecret,
    ChangeDistributedKey(ServiceName),
    ChangeOwnSecret(ServiceName),
    ChangeAccessKey,
}

/// Why a change is necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(crate) removed: NodeId,
    /// Whether the key is known to be older than the removal.
    pub(crate) is_certain: bool,
}

fn exposures_of(notes: &[Note], removed: NodeId) -> impl Iterator<Item = &Exposure> {
    notes.iter().filter_map(move |note| match note {
        Note::Exposure(exposure) if exposure.removed == removed => Some(exposure),
        _ => None,
    })
}

/// Returns the note that this node must add about a removal, if any.
///
/// The first note lists the cluster's secrets. A node that still uses one of those adds its own keys once. It also adds
/// each later key of a service, because that secret decrypts it.
pub(crate) fn next_note(notes: &[Note], removal: Removal, me: NodeId, used: &KeysInUse) -> Option<Note> {
    let known: Vec<&Exposure> = exposures_of(notes, removal.node).collect();
    let exposed: BTreeSet<KeyId> = known.iter().flat_map(|it| &it.keys).copied().collect();
    let is_first = known.is_empty();
    if !is_first && !used.cluster.iter().any(|secret| exposed.contains(secret)) {
        return None;
    }
    let mut keys = &used.distributed - &exposed;
    if is_first {
        keys.extend(&used.cluster);
    }
    if known.iter().all(|it| it.observer != me) {
        keys.extend(used.own.values().chain(&used.access_key));
    } else if keys.is_empty() {
        return None;
    }
    let is_certain = removal.is_recent && (is_first || removal.by == me);
    Some(Note::Exposure(Exposure { removed: removal.node, observer: me, is_certain, keys }))
}

/// Lists the changes that remain on a node after these removals.
pub(crate) fn rotations(notes: &[Note], removals: &[Removal], used: &KeysInUse) -> BTreeMap<Rotation, Cause> {
    let mut causes: BTreeMap<KeyId, Cause> = BTreeMap::new();
    for removal in removals {
        let is_certain = exposures_of(notes, removal.node).any(|it| it.is_certain);
        for key in exposures_of(notes, removal.node).flat_map(|it| &it.keys) {
            if is_certain || !causes.contains_key(key) {
                causes.insert(*key, Cause { removed: removal.node, is_certain });
            }
        }
    }
    let mut candidates = Vec::new();
    match used.cluster.split_first() {
        Some((newest, _)) if causes.contains_key(newest) => {
            candidates.push((Rotation::ChangeClusterSecret, newest));
        }
        Some((_, older)) => candidates.extend(older.iter().map(|key| (Rotation::ForgetClusterSecret, key))),
        None => {}
    }
    candidates
        .extend(used.sealing.iter().map(|(name, key)| (Rotation::ChangeDistributedKey(name.clone()), key)));
    candidates.extend(used.own.iter().map(|(name, key)| (Rotation::ChangeOwnSecret(name.clone()), key)));
    candidates.extend(used.access_key.iter().map(|key| (Rotation::ChangeAccessKey, key)));
    let mut due: Vec<(Rotation, Cause)> =
        candidates.into_iter().filter_map(|(rotation, key)| Some((rotation, *causes.get(key)?))).collect();
    // Of two causes of one change, the certain one comes last and stays.
    due.sort_by_key(|(_, cause)| cause.is_certain);
    let mut all = BTreeMap::new();
    all.extend(due);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> KeyId {
        KeyId::from_bytes([number; KeyId::BYTES])
    }

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn mail() -> ServiceName {
        "mail".parse().unwrap()
    }

    fn using(cluster: &[u8], service: u8) -> KeysInUse {
        KeysInUse {
            cluster: cluster.iter().copied().map(key).collect(),
            sealing: [(mail(), key(service))].into(),
            distributed: [key(service)].into(),
            ..KeysInUse::default()
        }
    }

    /// Lets a node note the removal of node 9, and returns the changes that remain there.
    fn observe(notes: &mut Vec<Note>, me: u8, used: &KeysInUse) -> Vec<Rotation> {
        let removal = Removal { node: node(9), by: node(1), is_recent: true };
        notes.extend(next_note(notes, removal, node(me), used));
        assert_eq!(next_note(notes, removal, node(me), used), None);
        rotations(notes, &[removal], used).into_keys().collect()
    }

    #[test]
    fn a_key_that_is_changed_under_the_exposed_secret_must_be_changed_again() {
        let change = Rotation::ChangeDistributedKey(mail());
        let mut notes = Vec::new();
        assert_eq!(observe(&mut notes, 1, &using(&[1], 10)), [Rotation::ChangeClusterSecret, change.clone()]);
        assert_eq!(
            observe(&mut notes, 1, &using(&[2, 1], 11)),
            [Rotation::ForgetClusterSecret, change.clone()]
        );
        assert_eq!(observe(&mut notes, 1, &using(&[2], 11)), [change]);
        assert_eq!(observe(&mut notes, 1, &using(&[2], 12)), []);
        assert_eq!(observe(&mut notes, 2, &using(&[2], 12)), [], "a node that learns of the removal late");
    }

    #[test]
    fn the_notes_are_frozen() {
        let export = Note::Export(Exported { secrets: [key(0x11)].into(), services: [mail()].into() });
        let exposure = Exposure {
            removed: node(0x22),
            observer: node(0x33),
            is_certain: true,
            keys: [key(0x11)].into(),
        };
        let text = format!(
            "[{{\"export\":{{\"secrets\":[\"{0}\"],\"services\":[\"mail\"]}}}},{{\"exposure\":{{\"removed\":\"{1}\",\
             \"observer\":\"{2}\",\"is_certain\":true,\"keys\":[\"{0}\"]}}}}]",
            "11".repeat(8),
            "22".repeat(32),
            "33".repeat(32)
        );
        assert_eq!(serde_json::from_str::<Vec<Note>>(&text).unwrap(), [export, Note::Exposure(exposure)]);
    }
}
