//! The guest channel: the requests that a guest can send, and when they are answered.
//!
//! ```text
//!              ┌─ status, watermark, all-on-line, last-snapshot ──────────────▶ answered immediately
//! line ─▶ ask ─┼─ snapshot ─▶ waits for: taken ────────────────────────────────▶ answered
//!              └─ barrier ──▶ waits for: taken ─▶ waits for: durable up to it ─▶ answered
//! ```
//! A snapshot that is in progress when a request arrives may predate the writes that the request is about. Each
//! request that needs a snapshot therefore gets a *token*, and is answered only by a snapshot started with that token
//! or a later one. `docs/reference/guest-channel.md` describes the protocol.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};
use sustain_proto::Term;

use super::state::Role;
use crate::limits::{CHANNEL_ID_BYTES_MAX, CHANNEL_WAIT, CHANNEL_WAITING_MAX};

/// The node's knowledge of the service at the time of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct ChannelView {
    /// The node's role.
    pub role: Role,
    /// The primary's term.
    pub term: Option<Term>,
    /// The newest snapshot taken; none before the first.
    pub running_seq: Option<u64>,
    /// The newest durable one.
    pub durable_seq: Option<u64>,
    /// Losses that the newest durable one survives.
    pub level: u32,
    /// When all standbys were last reachable, in Unix milliseconds by the host's clock.
    pub all_on_line_unix_ms: Option<u64>,
    /// When the newest snapshot was taken, by the host's clock.
    pub taken_unix_ms: Option<u64>,
    /// How long the guest has run since then, in milliseconds. The guest can subtract this from its own clock, which
    /// the host does not know.
    pub taken_ago_ms: Option<u64>,
}

/// Identifies a requested snapshot. Later requests have greater tokens.
pub type SnapshotToken = u64;

/// An instruction for the channel's driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelOutput {
    /// Send this line to the guest.
    Say(String),
    /// Start a snapshot after any that is in progress, then call [`Channel::taken`] or [`Channel::not_taken`] with
    /// this token.
    TakeSnapshot(SnapshotToken),
}

/// A pending request.
#[derive(Debug)]
struct Pending {
    ask: Ask,
    id: Option<Value>,
    /// The token of the requested snapshot.
    token: SnapshotToken,
    /// The number of that snapshot, once it is taken.
    seq: Option<u64>,
    until_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Ask {
    Status,
    Watermark,
    AllOnLine,
    LastSnapshot,
    Snapshot,
    Barrier,
}

impl Ask {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Watermark => "watermark",
            Self::AllOnLine => "all-on-line",
            Self::LastSnapshot => "last-snapshot",
            Self::Snapshot => "snapshot",
            Self::Barrier => "barrier",
        }
    }
}

/// The channel of one guest, from the start or restore of its VM until it stops. A restored guest gets a new channel,
/// without the pending requests of its previous incarnation.
#[derive(Debug, Default)]
pub struct Channel {
    /// Pending requests, in order of arrival.
    waiting: BTreeMap<u64, Pending>,
    last_token: u64,
    durable_seq: Option<u64>,
}

impl Channel {
    /// The notice for a restored guest that had the channel open, and may be waiting for a response from its previous
    /// node. Repeating the request is always safe: the restored state includes everything that preceded it, and a
    /// repeated barrier covers that again.
    #[must_use]
    pub fn restored(term: Term, seq: u64) -> ChannelOutput {
        ChannelOutput::Say(json!({ "event": "restored", "term": term.to_string(), "seq": seq }).to_string())
    }

    /// Handles a line from the guest.
    pub fn line(&mut self, now_ms: u64, line: &[u8], view: &ChannelView) -> Vec<ChannelOutput> {
        let Ok(Value::Object(mut object)) = serde_json::from_slice(line) else {
            return vec![refuse(None, "a question is one JSON object on one line")];
        };
        let id = object.remove("id");
        if id.as_ref().is_some_and(|id| id.to_string().len() > CHANNEL_ID_BYTES_MAX) {
            return vec![refuse(None, &format!("an id has at most {CHANNEL_ID_BYTES_MAX} bytes"))];
        }
        let Some(ask) = object.remove("ask").and_then(|ask| Ask::deserialize(ask).ok()) else {
            return vec![refuse(
                id.as_ref(),
                "\"ask\" is one of status, watermark, all-on-line, last-snapshot, snapshot, barrier",
            )];
        };
        match ask {
            Ask::Snapshot | Ask::Barrier => self.wait(now_ms, ask, id),
            Ask::Status | Ask::Watermark | Ask::AllOnLine | Ask::LastSnapshot => {
                vec![answer(ask, id.as_ref(), describe(ask, view))]
            }
        }
    }

    /// The response to a line that exceeded the length limit.
    #[must_use]
    pub fn line_too_long() -> ChannelOutput {
        refuse(None, "that line is too long")
    }

    fn wait(&mut self, now_ms: u64, ask: Ask, id: Option<Value>) -> Vec<ChannelOutput> {
        if self.waiting.len() >= CHANNEL_WAITING_MAX {
            return vec![refuse(id.as_ref(), "too many questions wait for a snapshot already")];
        }
        self.last_token += 1;
        let token = self.last_token;
        let until_ms = now_ms.saturating_add(u64::try_from(CHANNEL_WAIT.as_millis()).unwrap_or(u64::MAX));
        self.waiting.insert(token, Pending { ask, id, token, seq: None, until_ms });
        vec![ChannelOutput::TakeSnapshot(token)]
    }

    /// Records that the snapshot started with `token` was taken.
    pub fn taken(&mut self, token: SnapshotToken, seq: u64) -> Vec<ChannelOutput> {
        for waiting in self.waiting.values_mut() {
            // The snapshot covers earlier requests too. Later ones arrived after it started.
            if waiting.token <= token && waiting.seq.is_none() {
                waiting.seq = Some(seq);
            }
        }
        let durable = self.durable_seq;
        self.release(|waiting| match (waiting.ask, waiting.seq) {
            (Ask::Snapshot, Some(seq)) => Some(json!({ "seq": seq })),
            (_, Some(seq)) if durable >= Some(seq) => Some(json!({ "seq": seq, "durable_seq": durable })),
            _ => None,
        })
    }

    /// Records that the snapshot for `token` failed.
    pub fn not_taken(&mut self, token: SnapshotToken, reason: &str) -> Vec<ChannelOutput> {
        self.release(|waiting| {
            let failed = waiting.token <= token && waiting.seq.is_none();
            failed.then(|| json!({ "error": format!("no snapshot was taken: {reason}") }))
        })
    }

    /// Records that all snapshots of this term up to `seq` are durable.
    pub fn durable(&mut self, seq: u64) -> Vec<ChannelOutput> {
        self.durable_seq = self.durable_seq.max(Some(seq));
        let durable = self.durable_seq;
        self.release(|waiting| {
            let covered = waiting.seq.is_some() && durable >= waiting.seq;
            covered.then(|| json!({ "seq": waiting.seq, "durable_seq": durable }))
        })
    }

    /// Fails the requests that have timed out. Call it periodically.
    pub fn tick(&mut self, now_ms: u64) -> Vec<ChannelOutput> {
        self.release(|waiting| {
            let what = if waiting.seq.is_some() { "durable" } else { "taken" };
            let seconds = CHANNEL_WAIT.as_secs();
            let error = format!("the snapshot was not {what} within {seconds} s");
            (waiting.until_ms <= now_ms).then(|| json!({ "error": error, "seq": waiting.seq }))
        })
    }

    /// Sends the responses that `answers` returns, in request order.
    fn release(&mut self, mut answers: impl FnMut(&Pending) -> Option<Value>) -> Vec<ChannelOutput> {
        let mut outputs = Vec::new();
        self.waiting.retain(|_, waiting| match answers(waiting) {
            Some(body) => {
                outputs.push(answer(waiting.ask, waiting.id.as_ref(), body));
                false
            }
            None => true,
        });
        outputs
    }
}

fn describe(ask: Ask, view: &ChannelView) -> Value {
    let lag = match (view.running_seq, view.durable_seq) {
        (Some(running), durable) => Some(running.saturating_sub(durable.unwrap_or(0))),
        (None, _) => None,
    };
    match ask {
        Ask::AllOnLine => json!({ "unix_ms": view.all_on_line_unix_ms }),
        Ask::LastSnapshot => json!({
            "seq": view.running_seq,
            "unix_ms": view.taken_unix_ms,
            "ago_ms": view.taken_ago_ms,
        }),
        Ask::Watermark | Ask::Status | Ask::Snapshot | Ask::Barrier => {
            let mut body = json!({
                "term": view.term.map(|term| term.to_string()),
                "seq": view.running_seq,
                "durable_seq": view.durable_seq,
                "level": view.level,
                "lag": lag,
                "ago_ms": view.taken_ago_ms,
            });
            if ask == Ask::Status {
                body["role"] = json!(view.role.as_str());
            }
            body
        }
    }
}

fn answer(ask: Ask, id: Option<&Value>, body: Value) -> ChannelOutput {
    let mut object = Map::from_iter([("ask".to_owned(), json!(ask.as_str()))]);
    if let Value::Object(body) = body {
        object.extend(body);
    }
    say(object, id)
}

fn refuse(id: Option<&Value>, error: &str) -> ChannelOutput {
    say(Map::from_iter([("error".to_owned(), json!(error))]), id)
}

fn say(mut object: Map<String, Value>, id: Option<&Value>) -> ChannelOutput {
    if let Some(id) = id {
        object.insert("id".to_owned(), id.clone());
    }
    ChannelOutput::Say(Value::Object(object).to_string())
}
