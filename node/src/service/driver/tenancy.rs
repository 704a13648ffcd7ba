//! Reports the service to the node's [`Hosting`](crate::hosting::Hosting), and moves it away from a drained node.

use sustain_gossip::Path;
use sustain_proto::NodeId;
use sustain_proto::wire::PowerState;
use tokio::sync::oneshot;

use super::Driver;
use crate::hosting::Tenant;
use crate::hosting::drain::Duty;
use crate::hosting::messages::{Answer, Question};
use crate::service::command::Command;
use crate::service::jobs::probe::Prober;
use crate::service::types::{Flag, ProblemKind};

/// The first and the longest wait before another move. Each move that fails, or that the service returns from, has
/// made its clients wait.
const MOVE_RETRY_MS_MIN: u64 = 10_000;
const MOVE_RETRY_MS_MAX: u64 = 3_600_000;

/// The attempts to move the service away since this node was drained.
#[derive(Debug, Default)]
pub(super) struct Evacuation {
    tried_ms: u64,
    wait_ms: u64,
}

impl Driver {
    pub(super) fn report_tenancy(&mut self) {
        let bits = self.primary_bits();
        let live = self.machine.live_primary(self.cx.now_ms());
        if bits.has(Flag::Established) {
            self.machine.note_established();
        }
        let standbys = self.host.standbys(&self.cx, &self.machine);
        let is_stopped = self.known_power == Some(PowerState::Stopped);
        let tenant = Tenant {
            needed_bytes: if is_stopped { 0 } else { self.host.needed_bytes() },
            hot_bytes: self.vm.hot().state().held_bytes,
            pid: self.local.pid,
            primary: live.or(self.meter.established()).map(|term| term.node),
            is_settled: bits.has(Flag::Established) && !bits.has(Flag::HandingOver),
            standbys: standbys.iter().filter(|it| it.obstacle.is_none()).map(|it| it.id).collect(),
            is_primary: self.machine.primary_term().is_some(),
            duty: self.duty(is_stopped),
        };
        self.hosting.enter(&self.cx.service, tenant);
    }

    fn duty(&self, is_stopped: bool) -> Duty {
        let is_fetching = self.local.remainder.is_some();
        if is_stopped {
            return Duty { is_fetching, ..Duty::default() };
        }
        let paths = self.cx.cluster.paths();
        let with_relay = |node: NodeId| match paths.get(&node) {
            Some(Path::Relayed { relay, .. }) => (node, Some(*relay)),
            _ => (node, None),
        };
        let peers = self.cx.peers.iter().copied().filter(|peer| self.machine.reaches(peer));
        let members = self.cx.peers.len() + 1;
        let has_log = self.machine.is_logging();
        let voters = self.log.voters();
        Duty {
            members_min: if has_log || self.admission.needs_majority() { members / 2 + 1 } else { 0 },
            reachable: peers.chain([self.cx.cluster.node_id()]).map(with_relay).collect(),
            voters_min: if has_log { voters.len() / 2 + 1 } else { 0 },
            voters: voters.iter().map(|voter| voter.node).filter(|node| !self.log.is_unwell(node)).collect(),
            is_fetching,
            is_unproven: !self.machine.has_run_steadily(self.cx.now_ms())
                || self.prober.as_ref().is_some_and(Prober::awaits_answer)
                || self.cx.problems.has(ProblemKind::Unhealthy),
        }
    }

    /// Moves the service to another node if this one is drained, as soon as that node is up to date.
    pub(super) fn leave_drained_host(&mut self) {
        if !self.hosting.is_drained() {
            self.evacuation = Evacuation::default();
            return;
        }
        let Some(refuge) = self.hosting.prospect(&self.cx.service).and_then(|it| it.refuge) else { return };
        let now_ms = self.cx.now_ms();
        let Evacuation { tried_ms, wait_ms } = self.evacuation;
        let is_ready = self.movable_term().is_ok()
            && self.machine.watermark().is_some_and(|mark| mark.running_seq > 0)
            && !self.log.is_unwell(&refuge);
        if is_ready && now_ms >= tried_ms + wait_ms && self.hosting.begin_move() {
            let wait_ms = (2 * wait_ms).clamp(MOVE_RETRY_MS_MIN, MOVE_RETRY_MS_MAX);
            self.evacuation = Evacuation { tried_ms: now_ms, wait_ms };
            // The plan may not know yet that the other node was drained too, and is about to be switched off.
            let report = self.hosting.clone().ask(self.cx.cluster.clone(), refuge, Question::Report);
            self.cx.spawn(async move {
                let is_open = matches!(report.await, Answer::Report(report) if !report.is_drained);
                // Nobody waits for the answer, because a move that fails is tried again.
                is_open.then(|| Command::Move { to: refuge, answer: oneshot::channel().0 })
            });
        }
    }
}
