//! Sends a control request to the primary, which may be this node.

use std::time::Duration;

use sustain_base::error_chain;
use sustain_gossip::Cluster;
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{ServiceName, Term};
use sustain_store::Store;
use tokio::time::{Instant, sleep, timeout_at};

use super::envelope::{Exchange, PAYLOAD_BYTES_MAX, Rejection, Topic};
use crate::clock::millis;
use crate::exit;
use crate::failure::Failure;
use crate::service::handle::ServiceHandle;

/// The pause before a request is repeated that a node has rejected because the term has changed.
const RETRY: Duration = Duration::from_millis(50);

/// How long two nodes may have different keys because a key change has reached only one of them.
const KEY_CHANGE: Duration = Duration::from_millis(500);

/// Why a request got no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SendError {
    /// It had no effect, because there is no primary.
    NoPrimary,
    /// The primary did not answer, and may have acted on it.
    Unanswered(String),
    /// It had no effect, and repeating it will not help.
    Refused(Failure),
}

impl SendError {
    pub(crate) fn into_failure(self, service: &ServiceName) -> Failure {
        let what = match self {
            Self::NoPrimary => format!("{service} currently has no primary"),
            Self::Unanswered(why) => format!("the primary of {service} did not answer: {why}"),
            Self::Refused(failure) => return failure,
        };
        Failure::new(exit::UNREACHABLE, what).with_hint("`snapctl status` shows the reason")
    }
}

/// This node's end of a service's control path.
#[derive(Clone, Copy)]
pub(crate) struct ControlClient<'a> {
    pub(crate) handle: &'a ServiceHandle,
    pub(crate) cluster: &'a Cluster,
    pub(crate) store: &'a Store,
}

impl ControlClient<'_> {
    /// The service's control key.
    pub(crate) fn key(&self) -> Result<[u8; 32], Failure> {
        let service = self.handle.name();
        self.store.control_key(service).ok_or_else(|| {
            Failure::new(
                exit::KEY,
                format!("this node lacks the key of {service}, so it may only store its snapshots"),
            )
            .with_hint("run the command on a node that can run the service")
        })
    }

    /// Sends a request, and returns the primary's authenticated reply. The request takes effect at most once.
    pub(crate) async fn send(
        &self,
        topic: Topic,
        payload: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, SendError> {
        self.key().map_err(SendError::Refused)?;
        let same_key_by = Instant::now() + KEY_CHANGE;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(SendError::Refused(Failure::new(exit::USAGE, "the request is too large")));
        }
        let (deadline, service) = (Instant::now() + timeout, self.handle.name());
        while Instant::now() < deadline {
            let key = self.key().map_err(SendError::Refused)?;
            let term = (*self.handle.leader().borrow()).ok_or(SendError::NoPrimary)?;
            let known = (*self.handle.primary_clock().lock()).filter(|(of, ..)| of.node == term.node);
            let time_ms = known.map_or(0, |(_, ms, at)| ms.saturating_add(millis(at.elapsed())));
            let (exchange, request) =
                Exchange::request(&key, (term, time_ms), rand::random(), topic, payload);
            let what = match exchange.read_reply(&self.call(term, request, deadline).await?) {
                Ok(reply) => return Ok(reply),
                Err(Rejection::Clock(ms)) => {
                    *self.handle.primary_clock().lock() = Some((term, ms, Instant::now()));
                    continue;
                }
                Err(Rejection::OtherTerm) => {
                    sleep(RETRY).await;
                    continue;
                }
                Err(Rejection::OtherKey) if Instant::now() < same_key_by => {
                    sleep(RETRY).await;
                    continue;
                }
                Err(Rejection::NoKey) => format!("the primary lacks the key of {service}"),
                Err(Rejection::OtherKey) => {
                    format!("this node and the primary have different keys for {service}")
                }
            };
            let hint = "compare `snapctl key list` on both nodes, or run the command on the primary";
            return Err(SendError::Refused(Failure::new(exit::KEY, what).with_hint(hint)));
        }
        Err(SendError::NoPrimary)
    }

    async fn call(&self, term: Term, request: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, SendError> {
        let (call, service) = (Call::Control(request), self.handle.name());
        let exchange = async {
            if term.node == self.cluster.node_id() {
                return Ok(self.handle.call(call).await);
            }
            let timeout = deadline.saturating_duration_since(Instant::now());
            self.cluster.call(term.node, service.clone(), call, timeout).await
        };
        let mut leader = self.handle.leader();
        let replaced = async {
            let is_other = |now: &Option<Term>| now.is_some_and(|now| now.node != term.node);
            let _ = leader.wait_for(is_other).await.map(drop);
        };
        let reply = tokio::select! {
            biased;
            reply = timeout_at(deadline, exchange) => reply,
            () = replaced => return Err(SendError::Unanswered("another node has taken over".to_owned())),
        };
        match reply.map_err(|_| SendError::Unanswered("the request timed out".to_owned()))? {
            Ok(Reply::Control(reply)) => Ok(reply),
            Ok(_) => Err(SendError::Unanswered("it no longer runs the service".to_owned())),
            Err(error) => Err(SendError::Unanswered(error_chain(&error))),
        }
    }
}
