//! What a node tells its peers about a service besides its view, whose encoding is frozen. The notes travel as JSON
//! since wire version 8, and a node ignores the keys that it does not know.

use serde::{Deserialize, Serialize};
use sustain_failover::space::Level;
use sustain_log::Position;
use sustain_proto::Term;

use crate::config::DurabilityMode;
use crate::service::status::RestoreProof;

/// Whether a guest that is powered on has come up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Life {
    #[default]
    Up,
    /// It has shown no sign of life since it was powered on or reset.
    Booting,
    /// That has lasted for longer than a boot takes.
    Silent,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notes {
    /// None on the primary, and if the service's driver has no such test.
    pub(crate) proof: Option<RestoreProof>,
    /// The term that went on after the node's last shutdown, until it hears a primary again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) missed_term: Option<Term>,
    /// The last term that the node has followed since its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) followed_term: Option<Term>,
    /// The space of the node's store, including what the node has reserved for the service's last snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) space: Option<Level>,
    /// The mode whose promise the primary's committed state keeps now. This and the further fields are the primary's.
    pub(crate) guarantee: DurabilityMode,
    pub(crate) life: Life,
    /// The number of the first snapshot since the VM was last started, replaced, or powered on or off.
    pub(crate) since_seq: u64,
    /// The number of the last snapshot for which the guest should have synced, if it did not. Only nodes of release
    /// 0.4.0 read it.
    pub(crate) unsynced_seq: Option<u64>,
    /// The greatest index that the primary has used in a log.
    pub(crate) log_index: u64,
    /// Whether the guest's writes have been limited for a while, because there is too little space to save them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_space: bool,
}

impl Notes {
    pub(crate) fn encode(&self) -> Vec<u8> {
        // These types always encode.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes the notes of a peer. Unreadable ones show nothing, which is not the same as having none.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes)
            .unwrap_or(Self { proof: Some(RestoreProof::Pending), ..Self::default() })
    }
}

/// What a peer has added to its answer to the request for its view.
#[derive(Debug)]
pub(crate) enum Addendum {
    None,
    Notes(Notes),
    /// The peer does not run the service, and its replica of the log ends here.
    LogEnd(Position),
    /// It cannot read that replica, for this reason.
    UnreadableLog(String),
}

/// A replica that a member without the service cannot read.
#[derive(Debug)]
pub(crate) struct UnreadableLog {
    pub(crate) why: String,
    /// Whether it was so already while the primary was known to need no log. It then has no later entries.
    pub(crate) is_obsolete: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_notes_promise_nothing_and_unknown_keys_are_ignored() {
        let notes = Notes {
            proof: Some(RestoreProof::Passed("QEMU 11.1.4".to_owned())),
            guarantee: DurabilityMode::Sync,
            ..Notes::default()
        };
        assert_eq!(Notes::decode(&notes.encode()), notes);
        assert_eq!(Notes::decode(br#"{"guarantee":"disk","later":1}"#).guarantee, DurabilityMode::Disk);
        let unreadable = Notes::decode(br#"{"guarantee":"sync","proof":7}"#);
        assert_eq!(
            (unreadable.proof, unreadable.guarantee),
            (Some(RestoreProof::Pending), DurabilityMode::Async)
        );
    }

    #[test]
    fn notes_are_frozen() {
        let passed = RestoreProof::Passed("QEMU 11.1.4".to_owned());
        let notes = [
            Notes { proof: Some(RestoreProof::Pending), ..Notes::default() },
            Notes { proof: Some(passed), ..Notes::default() },
            Notes { proof: Some(RestoreProof::Failed("refused".to_owned())), ..Notes::default() },
            Notes { guarantee: DurabilityMode::Disk, life: Life::Booting, ..Notes::default() },
            Notes {
                proof: None,
                missed_term: None,
                followed_term: None,
                space: None,
                guarantee: DurabilityMode::Sync,
                life: Life::Silent,
                since_seq: 41,
                unsynced_seq: Some(42),
                log_index: 300,
                lacks_space: false,
            },
        ];
        crate::frozen::assert_values("notes", &notes, Notes::encode, Notes::decode);
    }
}
