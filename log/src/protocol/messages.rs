//! Logic: the requests of a primary or candidate, and a replica's replies.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Term, bounded};

use crate::entry::{Entry, Hash, Point, Position, Voter, voter_list};
use crate::limits::{BATCH_ENTRIES_MAX, LIST_MAX, MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX};

/// A request to a replica. Each one makes the replica reject all lesser terms from then on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks for its [`Standing`], in an election.
    Promise {
        /// The candidate's term.
        term: Term,
    },
    /// Asks for the next entries after an index.
    Fetch {
        /// The candidate's term.
        term: Term,
        /// The index.
        after: u64,
    },
    /// Asks for its [`Standing`], after it has moved on to the newest of these points whose snapshot it holds.
    Probe {
        /// The primary's term.
        term: Term,
        /// A committed index, up to which the replica may drop entries.
        committed: u64,
        /// Restore points of the primary's log, oldest first.
        #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
        points: Vec<Point>,
        /// The replica cannot follow until a snapshot arrives, so it may delay its reply.
        awaits_snapshot: bool,
    },
    /// Asks it to append entries and sync them.
    Append {
        /// The primary's term.
        term: Term,
        /// A committed index, up to which the replica may drop entries.
        committed: u64,
        /// Consecutive entries.
        #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
        entries: Vec<Entry>,
    },
}

impl Request {
    /// The sender's term.
    #[must_use]
    pub const fn term(&self) -> Term {
        match self {
            Self::Promise { term }
            | Self::Fetch { term, .. }
            | Self::Probe { term, .. }
            | Self::Append { term, .. } => *term,
        }
    }

    /// Adds the entries of the next request to this one, so that one sync serves both. Returns false, and changes
    /// nothing, unless both are appends of consecutive entries that fit into one record.
    pub fn absorb(&mut self, next: &Self) -> bool {
        let Self::Append { term, committed, entries } = self else { return false };
        let Self::Append { term: next_term, committed: next_committed, entries: more } = next else {
            return false;
        };
        let Some((last, first)) = entries.last().zip(more.first()) else { return false };
        let bytes: usize = entries.iter().chain(more).map(Entry::weight).sum();
        let fits = bytes <= PAYLOAD_BYTES_MAX && entries.len() + more.len() <= BATCH_ENTRIES_MAX;
        if term != next_term || first.header().previous != last.hash() || !fits {
            return false;
        }
        entries.extend_from_slice(more);
        *committed = *next_committed;
        true
    }
}

/// What a replica has on its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    pub(crate) incarnation: u64,
    /// Where its log ends; none if it has no log.
    pub(crate) last: Option<Position>,
    #[serde(deserialize_with = "voter_list")]
    pub(crate) voters: Vec<Voter>,
    /// Indexes and hashes of some entries, newest first, from which the primary finds a common one.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub(crate) samples: Vec<(u64, Hash)>,
    pub(crate) is_full: bool,
    /// For an election: its newest restore points and the last one whose snapshot it holds, oldest first.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub(crate) points: Vec<Point>,
    /// The newest snapshots that its store holds completely.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub(crate) held: Vec<SnapshotSummary>,
}

impl Standing {
    /// The bookmark at which the log begins, if this is the promise of a witness that has a log.
    pub(crate) fn bookmark(&self) -> Option<&Point> {
        self.points.first().filter(|point| point.is_bookmark())
    }
}

/// A replica's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To `Promise` and `Probe`.
    Standing(Box<Standing>),
    /// To `Fetch`.
    Entries(#[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")] Vec<Entry>),
    /// To `Append`: its log is the primary's up to this index, and synced.
    Appended(u64),
    /// To `Append`: it lacks the entries' predecessor, or is full.
    Rejected,
    /// It has promised this greater term.
    Superseded(Term),
    /// It cannot use its disk, for this reason.
    Failed(String),
}

/// A message cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid log message: {0}")]
pub struct MessageError(String);

/// Encodes a message after its length, which takes four bytes in little-endian order.
///
/// # Errors
/// If it is too long.
pub fn encode(message: &impl Serialize) -> Result<Vec<u8>, MessageError> {
    let mut frame = vec![0; 4];
    postcard::to_extend(message, &mut frame).map_err(|error| MessageError(error.to_string()))?;
    let bytes = frame.len() - 4;
    if bytes > MESSAGE_BYTES_MAX {
        return Err(MessageError(format!("it has {bytes} bytes")));
    }
    frame[..4].copy_from_slice(&(bytes as u32).to_le_bytes());
    Ok(frame)
}

/// Decodes the bytes that follow a message's length.
///
/// # Errors
/// If they are not exactly one message.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, MessageError> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok(_) => Err(MessageError("bytes follow its end".to_owned())),
        Err(error) => Err(MessageError(error.to_string())),
    }
}
