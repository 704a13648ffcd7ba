//! Waits until the node that stored a snapshot reports that it survives enough node losses.

use std::time::{Duration, Instant};

use serde::Deserialize;
use sustain_gossip::SnapshotLevel;
use sustain_node::exit;
use sustain_node::limits::FILES_TOLERANCE;
use sustain_node::operations::Failure;
use sustain_proto::human::counted;
use sustain_proto::{SnapshotId, Term};

use crate::client::Client;
use crate::output::Output;
use crate::text;

/// Interval between status queries. On a LAN, a small snapshot becomes durable in tens of milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Shorter waits print no progress.
const QUIET: Duration = Duration::from_secs(1);

/// The number of node losses that a snapshot must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Losses(u32);

impl std::str::FromStr for Losses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "durable" {
            return Ok(Self(FILES_TOLERANCE));
        }
        text.parse().map(Self).map_err(|_| "expected `durable` or a number of nodes".to_owned())
    }
}

/// A pushed snapshot, as the node reported it.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Pushed {
    pub(super) snapshot: SnapshotId,
    term: Option<Term>,
    seq: u64,
}

impl Pushed {
    /// The number of losses that it survives. Also matches by term and number, because a concurrent rebase on another
    /// node changes the ID.
    fn survives(&self, levels: &[SnapshotLevel]) -> Option<u32> {
        let is_same = |level: &&SnapshotLevel| {
            let has_its_number = self.term.is_some() && (level.term, level.seq) == (self.term, self.seq);
            level.snapshot == self.snapshot || has_its_number
        };
        levels.iter().filter(is_same).filter_map(|level| level.survives).max()
    }
}

/// Fails if the cluster has too few nodes to survive the requested losses.
pub(super) fn check_possible(client: &Client, Losses(wanted): Losses) -> Result<(), Failure> {
    let status = client.status()?;
    let others = status.storing_peers().count();
    if others > wanted as usize {
        return Ok(());
    }
    let (nodes, losses) = (counted(others as u64 + 1, "node", "nodes"), text::losses(wanted));
    let message = format!(
        "nothing was pushed: in a cluster of {nodes} no snapshot survives {losses} besides this node's"
    );
    let most = others.saturating_sub(1);
    Err(Failure::new(exit::USAGE, message).with_hint(match others {
        0 => "add another machine with `snapctl invite`".to_owned(),
        _ => format!("the highest possible value is --wait {most}"),
    }))
}

/// Waits until a snapshot survives the requested losses besides that of its node, and returns how many it survives.
pub(super) fn wait_until_durable(
    client: &Client,
    pushed: Pushed,
    (Losses(wanted), timeout): (Losses, Duration),
    output: &Output,
) -> Result<u32, Failure> {
    let started = Instant::now();
    let mut reported = None;
    loop {
        let status = client.status()?;
        let survives = pushed.survives(&status.keeping.unwrap_or_default().snapshots);
        match survives {
            Some(losses) if losses >= wanted => return Ok(losses),
            now if reported != Some(now) && started.elapsed() > QUIET => {
                reported = Some(now);
                output.message(&format!(
                    "the snapshot {}; waiting until it survives {}",
                    describe(now),
                    text::losses(wanted)
                ));
            }
            _ => {}
        }
        if started.elapsed() >= timeout {
            let message = format!(
                "snapshot {} is stored here, and {} after {} s; the target is {}",
                pushed.snapshot.short(),
                describe(survives),
                timeout.as_secs(),
                text::losses(wanted)
            );
            return Err(Failure::new(exit::PARTIAL, message).with_hint(
                "replication continues; `snapctl status` shows which nodes are unreachable or refuse data",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn describe(survives: Option<u32>) -> String {
    match survives {
        None => "is on no other node yet".to_owned(),
        Some(losses) => format!("survives {} besides this node's", text::losses(losses)),
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, ServiceName};

    use super::*;

    #[test]
    fn losses_parse_as_a_number_or_durable() {
        assert_eq!("durable".parse(), Ok(Losses(FILES_TOLERANCE)));
        assert_eq!("3".parse(), Ok(Losses(3)));
        assert!("often".parse::<Losses>().is_err() && "-1".parse::<Losses>().is_err());
    }

    /// Regression: another node rebased the service right after a push. All nodes had the snapshot under its new ID,
    /// and the push timed out waiting for the old one.
    #[test]
    fn a_rebased_snapshot_is_found_by_term_and_number() {
        let node = NodeId::from_bytes([1; 32]);
        let (term, service) = (Term { counter: 1, node, nonce: 5 }, ServiceName::new("files").unwrap());
        let level = |id: u8, term, seq, survives| SnapshotLevel {
            service: service.clone(),
            snapshot: SnapshotId::of_manifest(&[id]),
            term,
            seq,
            survives,
        };
        let pushed = Pushed { snapshot: SnapshotId::of_manifest(&[1]), term: Some(term), seq: 3 };
        let other = Some(Term { nonce: 6, ..term });
        let unrelated =
            [level(2, Some(term), 2, Some(2)), level(3, other, 3, Some(2)), level(4, None, 3, Some(2))];
        assert_eq!(pushed.survives(&unrelated), None);
        assert_eq!(pushed.survives(&[level(1, None, 3, Some(0)), level(5, Some(term), 3, Some(1))]), Some(1));
        // An older node reports no term.
        assert_eq!(Pushed { term: None, ..pushed }.survives(&[level(6, None, 3, Some(1))]), None);
        assert_eq!(Pushed { term: None, ..pushed }.survives(&[level(1, None, 3, Some(1))]), Some(1));
    }
}
