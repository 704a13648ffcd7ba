//! Logic: the messages by which two nodes exchange facts. A node pulls what has arrived at a peer since it last asked.

use serde::{Deserialize, Serialize};
use sustain_proto::{Format, KeyId, ServiceName, bounded};

use super::authority::Credentials;
use super::fact::{Fact, Hash};
use super::ledger::Ledger;
use super::settings::RecordKey;
use crate::definitions::limits;

pub(crate) const FORMAT: Format =
    Format { name: "definitions message", magic: *b"SUDm", version: 1, bytes_max: limits::MESSAGE_BYTES_MAX };

/// A position in a peer's order of arrival.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// Identifies the peer's process. Numbers start again when it restarts.
    pub(crate) epoch: u64,
    pub(crate) number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks for the hashes of the facts after the cursor. There are none if the peer has the same digest.
    Changes { cursor: Cursor, digest: Hash },
    /// Asks for facts.
    Get(#[serde(deserialize_with = "bounded::list::<_, _, { limits::HASHES_MAX }>")] Vec<Hash>),
    /// Asks the peer to pull from the sender, and to answer when it has stored the result.
    Pull,
    /// Asks what the peer holds of one name.
    Report(ServiceName),
    /// Asks for the keys of the cluster's recipients. Only a node without the cluster's secret needs them.
    RecordKeys,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    Changes(Changes),
    Facts {
        /// How many of the hashes were dealt with. Facts that have been replaced are left out.
        answered: usize,
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::HASHES_MAX }>")]
        facts: Vec<Fact>,
    },
    Pulled,
    Report(Report),
    /// The list is empty if the peer may not know the recipients.
    RecordKeys(#[serde(deserialize_with = "bounded::list::<_, _, { limits::HEADS_MAX }>")] Vec<RecordKey>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::HASHES_MAX }>")]
    pub(crate) hashes: Vec<Hash>,
    pub(crate) cursor: Cursor,
    pub(crate) has_more: bool,
    pub(crate) digest: Hash,
    pub(crate) credentials: Credentials,
}

/// What a node holds of one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) fingerprint: Hash,
    /// Identifies the purged services of which nothing is left on the node.
    pub(crate) freed: Hash,
    pub(crate) has_secret: bool,
    /// Its time, in milliseconds since 1970.
    pub(crate) wall_ms: u64,
    /// The keys that its snapshots and their catalogs need.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::KEYS_MAX }>")]
    pub(crate) keys_used: Vec<KeyId>,
}

impl Report {
    /// Whether this member lets a node purge an expired service, if that node has this fingerprint and this time.
    pub(crate) fn permits_expiry(&self, fingerprint: Hash, wall_ms: u64) -> bool {
        self.fingerprint == fingerprint && wall_ms.saturating_sub(self.wall_ms) <= limits::CLOCK_LEAD_MAX_MS
    }
}

/// Answers [`Request::Changes`].
pub(crate) fn changes(
    ledger: &Ledger,
    epoch: u64,
    (cursor, digest): (Cursor, Hash),
    credentials: Credentials,
) -> Changes {
    let after = match (digest == ledger.digest(), cursor.epoch == epoch) {
        (true, _) => ledger.arrived(),
        (false, true) => cursor.number,
        (false, false) => 0,
    };
    let mut arrivals = ledger.since(after);
    let hashes = arrivals.by_ref().take(limits::HASHES_MAX).map(|(_, hash)| hash).collect();
    let next = arrivals.next().map(|(number, _)| number);
    let cursor = Cursor { epoch, number: next.map_or(ledger.arrived(), |next| next - 1) };
    Changes { hashes, cursor, has_more: next.is_some(), digest: ledger.digest(), credentials }
}

/// Answers [`Request::Get`] with as many facts as fit into a message. One always does.
pub(crate) fn facts(ledger: &Ledger, hashes: &[Hash]) -> Response {
    let (mut answered, mut facts, mut bytes) = (0, Vec::new(), 0);
    for hash in hashes {
        if let Some(checked) = ledger.get(hash) {
            // Each fact is counted with an envelope, which leaves room for that of the message.
            bytes += sustain_proto::encode(FORMAT, &checked.fact).map_or(0, |it| it.len() + 16);
            if bytes > limits::MESSAGE_BYTES_MAX {
                break;
            }
            facts.push(checked.fact.clone());
        }
        answered += 1;
    }
    Response::Facts { answered, facts }
}
