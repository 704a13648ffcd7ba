//! Connects the guest channel of the local VM to its logic: requests go in, and replies go to the guest and snapshot
//! requests to the VM thread.

use std::collections::VecDeque;
use std::time::Instant;

use sustain_failover::{AskedPace, Channel, ChannelOutput, ChannelView, Machine, SnapshotToken};
use sustain_proto::Term;
use sustain_vmdriver::{ChannelInput, ChannelLink};

use super::Context;
use crate::clock;
use crate::service::vm::{OpenChannel, VmCommand, VmThread};

#[derive(Default)]
pub(crate) struct GuestChannel {
    session: Option<Session>,
    /// When all peers were last reachable, by this host's clock.
    all_online_unix_ms: Option<u64>,
    /// When the guest resumed after the last snapshot, by the wall clock and by the monotonic clock.
    last_snapshot: Option<(u64, Instant)>,
}

/// The channel of one VM.
struct Session {
    /// The term in which the VM runs. Requests from another VM's guest are ignored.
    term: Term,
    logic: Channel,
    link: ChannelLink,
    pace: AskedPace,
}

impl GuestChannel {
    /// Replaces the channel with that of a VM that has just started.
    pub(crate) fn open(
        &mut self,
        cx: &Context,
        vm: &VmThread,
        OpenChannel { term, link, restored }: OpenChannel,
    ) {
        self.close(cx);
        let session = Session { term, logic: Channel::default(), link, pace: AskedPace::new(cx.interval) };
        let session = self.session.insert(session);
        if let Some(seq) = restored {
            session.deliver(cx, vm, vec![Channel::restored(term, seq)]);
        }
    }

    pub(crate) fn close(&mut self, cx: &Context) {
        if let Some(session) = self.session.take() {
            // Dropping joins the link's threads, one of which may be waiting for the driver to take a report.
            cx.tasks.spawn_blocking(move || drop(session));
        }
    }

    fn session_of(&mut self, term: Term) -> Option<&mut Session> {
        self.session.as_mut().filter(|session| session.term.run() == term.run())
    }

    /// Handles input from the guest that runs in `term`.
    pub(crate) fn input(
        &mut self,
        cx: &Context,
        machine: &Machine,
        vm: &VmThread,
        term: Term,
        input: ChannelInput,
    ) {
        let view = self.view(machine);
        let Some(session) = self.session_of(term) else { return };
        let outputs = match input {
            ChannelInput::Line(line) => session.logic.line(cx.now_ms(), &line, &view),
            ChannelInput::TooLong => vec![Channel::line_too_long()],
            ChannelInput::Closed => Vec::new(),
        };
        session.deliver(cx, vm, outputs);
    }

    /// Records when the guest resumed after a snapshot, whether or not it requested it.
    pub(crate) fn snapshot_taken(&mut self, resumed_at: Instant) {
        self.last_snapshot = Some((clock::wall_ms().saturating_sub(clock::since_ms(resumed_at)), resumed_at));
    }

    /// Reports the outcome of a snapshot that the guest requested.
    pub(crate) fn request_done(
        &mut self,
        cx: &Context,
        vm: &VmThread,
        token: SnapshotToken,
        outcome: Result<u64, String>,
    ) {
        let Some(session) = &mut self.session else { return };
        session.pace.done(cx.now_ms());
        let outputs = match outcome {
            Ok(seq) => session.logic.taken(token, seq),
            Err(reason) => session.logic.not_taken(token, &reason),
        };
        session.deliver(cx, vm, outputs);
    }

    /// The snapshots of `term` up to number `seq` are durable.
    pub(crate) fn durable(&mut self, cx: &Context, vm: &VmThread, term: Term, seq: u64) {
        let Some(session) = self.session_of(term) else { return };
        let outputs = session.logic.durable(seq);
        session.deliver(cx, vm, outputs);
    }

    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, vm: &VmThread) {
        if cx.peers.iter().all(|peer| machine.reaches(peer)) {
            self.all_online_unix_ms = Some(clock::wall_ms());
        }
        let Some(session) = &mut self.session else { return };
        let outputs = session.logic.tick(cx.now_ms());
        session.deliver(cx, vm, outputs);
    }

    fn view(&self, machine: &Machine) -> ChannelView {
        let watermark = machine.watermark();
        ChannelView {
            role: machine.role(),
            term: machine.following(),
            running_seq: watermark.map(|heartbeat| heartbeat.running_seq),
            durable_seq: watermark.and_then(|heartbeat| heartbeat.durable).map(|(_, seq)| seq),
            level: watermark.map_or(0, |heartbeat| heartbeat.level),
            all_on_line_unix_ms: self.all_online_unix_ms,
            taken_unix_ms: self.last_snapshot.map(|(unix_ms, _)| unix_ms),
            taken_ago_ms: self.last_snapshot.map(|(_, resumed)| clock::since_ms(resumed)),
        }
    }
}

impl Session {
    fn deliver(&mut self, cx: &Context, vm: &VmThread, outputs: Vec<ChannelOutput>) {
        let now_ms = cx.now_ms();
        let mut outputs = VecDeque::from(outputs);
        loop {
            match outputs.pop_front() {
                Some(ChannelOutput::Say(line)) => {
                    if !self.link.send(&line) {
                        tracing::debug!(service = %cx.service, "the guest does not read its channel");
                    }
                }
                Some(ChannelOutput::TakeSnapshot(token)) => self.pace.ask(token),
                None => {
                    // A request that the rate limit delays starts at a later tick.
                    let Some(token) = self.pace.begin(now_ms) else { return };
                    if !vm.send(VmCommand::Snapshot { token }) {
                        self.pace.done(now_ms);
                        outputs.extend(self.logic.not_taken(token, "the node is busy"));
                    }
                }
            }
        }
    }
}
