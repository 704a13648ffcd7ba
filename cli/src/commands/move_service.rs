//! `snapctl move`: hands a service over to another node.

use std::time::{Duration, Instant};

use clap::Args;
use serde::Serialize;
use sustain_node::admin::{MoveCall, Moving};
use sustain_node::operations::Failure;
use sustain_node::{NodeReport, Safety, ServiceReport, exit, routes};
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, ServiceName, Term};

use super::status::name_of;
use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long another node must be reported as the primary before the move has failed. A node that has claimed the
/// service at the same moment as the target may still yield to it.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Move a service to another node
///
/// No data is lost: the primary takes a final snapshot, the new primary resumes from it, and clients wait in the
/// meantime. Before maintenance, use `snapctl drain`. Run this command on any node. If the new node is still starting
/// the service, the command waits up to 10 s for it. The exit code is 3 if the service has resumed on another node
/// instead, if the primary has cancelled the move, or if the timeout has expired.
///
/// In disk mode, the guest's memory is sent first while it serves its clients. If that takes more than 10 minutes, the
/// guest shuts down and boots on the new node. The timeout begins after these steps.
///
/// Example: snapctl move mail attic --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct MoveArgs {
    /// Service name
    service: ServiceName,

    /// Node name, or an ID prefix of at least four characters
    node: String,

    /// Wait this long for the service to run on the new node, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "60", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

#[derive(Debug, Serialize)]
struct Moved {
    #[serde(flatten)]
    moving: Moving,
    seconds: f64,
}

pub(crate) fn run(args: MoveArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (client, started) = (selection.client()?, Instant::now());
    // The term is read first, because a failed handover may have ended before the next query.
    let before = client.status()?.service(&args.service).and_then(|service| service.status.term);
    let call = MoveCall { service: args.service.clone(), to: args.node };
    let moving = client.post(routes::MOVE, &call)?;
    if moving.from == moving.to {
        confirm_primary(&client, &moving, args.timeout)?;
    } else {
        wait_until_running(&client, &moving, before, args.timeout)?;
    }
    let moved = Moved { moving, seconds: started.elapsed().as_secs_f64() };
    output.result(&moved, |Moved { moving: Moving { service, from, to, .. }, seconds }| {
        if from == to {
            return format!("{service} already runs on {to}");
        }
        format!("{service} moved from {from} to {to} in {}", text::seconds(*seconds))
    })?;
    Ok(exit::SUCCESS)
}

/// Checks that a target which is the primary already remains so. It may be restoring the service, or handing it over.
fn confirm_primary(client: &Client, moving: &Moving, timeout: Duration) -> Result<(), Failure> {
    let Moving { service, to, id, .. } = moving;
    let started = Instant::now();
    loop {
        let node = client.status()?;
        let message = match settled_primary(&node, service) {
            Some(primary) if primary == *id => return Ok(()),
            Some(primary) => {
                format!("{to} is no longer the primary: {service} runs on {}", name_of(&node, primary))
            }
            None if started.elapsed() >= timeout => format!("{service} is still changing its primary"),
            None => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        return Err(
            Failure::new(exit::PARTIAL, message).with_hint("`snapctl status` shows the current primary")
        );
    }
}

/// The primary of a service, unless a handover or a takeover is in progress.
fn settled_primary(node: &NodeReport, name: &ServiceName) -> Option<NodeId> {
    let service = node.service(name)?;
    let is_failing_over =
        node.verdicts.iter().any(|it| it.service == *name && it.safety == Safety::FailingOver);
    if is_failing_over || service.status.handing_over {
        return None;
    }
    service.status.server
}

/// Waits until the service runs on its new node. Fails if the move is cancelled or another takeover succeeds.
/// `before` is the primary's term before the move, if it is known.
fn wait_until_running(
    client: &Client,
    moving: &Moving,
    before: Option<Term>,
    timeout: Duration,
) -> Result<(), Failure> {
    let mut started = Instant::now();
    let mut takeovers = Takeovers { first: before, latest: None };
    let mut handover = Handover::Unreported;
    loop {
        let node = client.status()?;
        let service = node.service(&moving.service);
        let primary = service.and_then(|service| takeovers.observe(Instant::now(), service, moving.id));
        if primary == Some(moving.id) {
            return Ok(());
        }
        if let Some(primary) = primary {
            let other = name_of(&node, primary);
            let message = format!("{} could not take over, so {} runs on {other}", moving.to, moving.service);
            let hint = format!("the log of {} gives the cause", moving.to);
            return Err(Failure::new(exit::PARTIAL, message).with_hint(hint));
        }
        handover = handover.next(Instant::now(), &node, &moving.service);
        if handover == Handover::Cancelled {
            let message =
                format!("{} has cancelled the move, and still runs {}", moving.from, moving.service);
            let hint = format!("the log of {} gives the cause", moving.from);
            return Err(Failure::new(exit::PARTIAL, message).with_hint(hint));
        }
        // The primary bounds the time for which it sends a guest's memory.
        if service.is_some_and(|service| service.status.disk_only && service.status.handing_over) {
            started = Instant::now();
        }
        if started.elapsed() >= timeout {
            let message = format!("{} is not running {} yet", moving.to, moving.service);
            return Err(
                Failure::new(exit::PARTIAL, message).with_hint("`snapctl status` shows the current primary")
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// What a node has reported about the primary's handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handover {
    Unreported,
    /// The primary of this term is handing the service over.
    Active(Term),
    /// That primary has served without a handover since this time. News that it has stepped down may yet arrive.
    Ended(Term, Instant),
    Cancelled,
}

impl Handover {
    /// Returns the state that follows from what a node reports `now`.
    fn next(self, now: Instant, node: &NodeReport, name: &ServiceName) -> Self {
        let Some(service) = node.service(name) else { return Self::Unreported };
        let Some(term) = service.status.term else { return Self::Unreported };
        if service.status.handing_over {
            return Self::Active(term);
        }
        let is_serving = node.verdicts.iter().any(|it| it.service == *name && it.is_serving);
        match self {
            Self::Unreported | Self::Cancelled => self,
            Self::Active(former) | Self::Ended(former, _) if former != term => Self::Unreported,
            _ if !is_serving => Self::Active(term),
            Self::Active(_) => Self::Ended(term, now),
            Self::Ended(_, since) if now >= since + SETTLING_TIME => Self::Cancelled,
            Self::Ended(..) => self,
        }
    }
}

/// A run of the service, as it was first reported.
#[derive(Debug, Clone, Copy)]
struct Run {
    term: Term,
    seq: u64,
    seen: Instant,
}

/// Follows the primaries that a node reports during a move.
#[derive(Debug)]
struct Takeovers {
    first: Option<Term>,
    latest: Option<Run>,
}

impl Takeovers {
    /// Takes the status that a service has `now`, on its way to `target`. Returns the node that has taken it over.
    fn observe(&mut self, now: Instant, service: &ServiceReport, target: NodeId) -> Option<NodeId> {
        let primary = service.status.server?;
        let current = Run { term: service.status.term?, seq: service.status.running_seq?, seen: now };
        let first = *self.first.get_or_insert(current.term);
        self.latest.take_if(|latest| latest.term.run() != current.term.run());
        let latest = *self.latest.get_or_insert(current);
        let has_failed = current.term.run() != first.run() && now >= latest.seen + SETTLING_TIME;
        if primary != target && !has_failed {
            return None;
        }
        // A stopped service takes no further snapshots. Its state is known once the takeover is complete.
        let is_stopped = service.status.power == Some(PowerState::Stopped);
        // During a takeover the reported number stays constant until the new primary takes its first snapshot.
        (is_stopped || current.seq > latest.seq).then_some(primary)
    }
}
