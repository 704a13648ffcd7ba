//! Passes the commands in the inbox and the reports of the VM thread to the state machine and the jobs.

use sustain_failover::Input;
use sustain_failover::branches::OrderOptions;
use sustain_proto::wire::{PowerState, SnapshotSummary};
use sustain_proto::{SnapshotId, Term, TermOrigin};

use super::Driver;
use super::listing::{has_new_rival, offered};
use crate::events::Happening;
use crate::service::command::{Command, Listing};
use crate::service::jobs::durability::{Durable, LevelChange};
use crate::service::types::ProblemKind;
use crate::service::vm::{SnapshotReport, VmReport};

impl Driver {
    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn on_command(&mut self, command: Command) {
        match command {
            Command::Input(input) => self.on_input(input),
            Command::Call(call, answer) => self.call(call, answer),
            Command::Poll { from, lost, answer } => {
                let _ = answer.send(self.machine.ballot(self.cx.now_ms()));
                self.input(Input::Polled { from, lost });
            }
            Command::Claim { term, origin, answer } => {
                self.input(Input::Claimed { term, origin });
                let _ = answer.send(self.machine.greatest());
            }
            Command::Refused(peer) => _ = self.takeover.refusing.insert(peer),
            Command::Viewed { from, answer, addendum } => self.on_viewed(from, answer, addendum),
            Command::Proven(examination) => self.host.proven(&self.cx, examination.map(|it| *it)),
            Command::Startable { term, remote } => {
                self.takeover.fetcher.set_startable(term, remote);
                self.input(Input::Gathered { term });
            }
            Command::NodeFailed(term, what) => self.on_node_failure(term, what),
            Command::Problem(kind, what) => self.cx.show(kind, what),
            Command::Status { answer } => {
                self.merging.conflicts.update(&mut self.cx, &self.machine);
                let _ = answer.send(self.status());
            }
            Command::ServiceHealth { answer } => _ = answer.send(self.service_health()),

            Command::Level { snapshot, level } => {
                self.on_level(snapshot, level);
                self.snapshot_replicated(snapshot, level);
            }
            Command::Refresh => self.listing.start(&self.cx),
            Command::Listed(listing) => {
                self.listing.finished(&self.cx);
                if let Some(listing) = listing {
                    self.on_listing(listing);
                }
            }
            Command::Unlisted(last) => {
                self.durability.republish(&self.cx, &self.machine, &self.merging.merger, last)
            }
            Command::Salvaged(snapshot) => self.on_salvaged(snapshot),
            Command::Mark { answer } => _ = answer.send(self.mark()),
            Command::Fate { mark, answer } => _ = answer.send(self.fate(mark)),

            Command::Leave { done } => self.leave(done),
            Command::Release { peer, answer } => _ = answer.send(self.release(peer)),
            Command::Retire { done } => self.retire(done),
            Command::Move { to, answer } => self.move_to(to, answer),
            Command::Offer { term, answer } => {
                self.input(Input::Favoured { term });
                self.update_hot_standby();
                let _ = answer.send(self.machine.is_favoured(term));
            }
            Command::HandOver { to, term, answer } => _ = answer.send(self.offer_accepted(to, term)),

            Command::Request(request, answer) => self.request(request, answer),
            Command::Applied { id, outcome } => self.work_ended(id, outcome),
            Command::TakeOver { cold_boot, accepts_loss, answer } => {
                self.order_takeover(OrderOptions { cold_boot, accepts_loss }, answer)
            }
            Command::Pins(command) => self.pins.on_command(&self.cx, command),

            Command::GetBranch { answer } => _ = answer.send(self.branch()),
            Command::GetRunningBranch { answer } => _ = answer.send(self.running_branch()),
            Command::Merge(command) => {
                let term = self.merging_term();
                self.merging.handle(&mut self.cx, &mut self.machine, term, command);
            }
            // If the queue is full, the sender sees its answer channel close.
            Command::ForVm(command) => _ = self.vm.send(command),
            Command::Supply { ticket, offset, bytes, answer } => {
                self.control.supply(&self.cx, ticket, offset, bytes, answer);
            }
            Command::SpareUplink { peer, answer } => {
                self.cx.log.spare_uplink(peer);
                let _ = answer.send(());
            }

            Command::Probed { term, outcome } => self.on_probe(term, outcome),
            Command::Containers { term, report } => self.containers.answered(&mut self.cx, term, &report),
            Command::Drill { answer, .. } if !self.is_powered() => {
                let state = self.known_power.map_or("", PowerState::as_str);
                let _ = answer.send(Err(format!("the service is {state}")));
            }
            Command::Drill { downloaded, answer } => {
                self.driller.start(&self.cx, &self.machine, downloaded, Some(answer))
            }
            Command::Drilled(report) => self.driller.finished(&mut self.cx, report),
            Command::Copy { is_wanted, answer } => {
                let outcome = self.copier.set_wanted(&mut self.cx, self.machine.role(), is_wanted);
                let _ = answer.send(outcome.map(|()| self.tick_copier()));
            }
            Command::Copied(update) => {
                self.copier.updated(&mut self.cx, update);
                self.route_clients(self.machine.following());
            }
        }
    }

    pub(super) fn on_report(&mut self, report: VmReport) {
        let service = self.cx.service.clone();
        match report {
            VmReport::Input(input) => self.on_vm_input(input),
            VmReport::Started(started) => self.on_started(*started),
            VmReport::ColdBooting(why) => self.boots_cold(why),
            VmReport::Frozen(left) => self.frozen(left),
            VmReport::Awaits(seq) => self.operations.awaits(seq),
            VmReport::Pinned(name) => {
                self.pins.check_now(&self.cx);
                self.operations.pinned(name);
            }
            VmReport::DiskWritten(bytes) => self.operations.disk_written(self.cx.now_ms(), bytes),
            VmReport::Kernel(state) => self.on_kernel_state(state),
            VmReport::Stepped { id, step, outcome } => self.stepped(id, step, outcome),
            VmReport::Renewed { term, origin } => self.on_renewed(term, origin),
            VmReport::NodeFailed(term, what) => self.on_node_failure(term, what),
            VmReport::GuestWarnings(what) => self.local.warnings = what,
            VmReport::OutOfSpace => self.host.is_out_of_space = true,
            VmReport::GuestInput { term, input } => {
                // The guest may be waiting for its next snapshot.
                self.vm.signals().note_activity();
                self.channel.input(&self.cx, &self.machine, &self.vm, term, input)
            }
            VmReport::Stalled(is_stalled) => self.on_stall(is_stalled),
            VmReport::SnapshotDone { token, outcome } => {
                self.channel.request_done(&self.cx, &self.vm, token, outcome)
            }
            VmReport::Woken(report) => {
                self.cx.events.add(Happening::Woken { service, report: report.into() })
            }
            VmReport::Restored { snapshot, seq } => {
                self.cx.events.add(Happening::Restored { service, snapshot, seq })
            }
            VmReport::Complete { snapshot, bytes_fetched } => {
                self.local.remainder = None;
                self.cx.events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                self.replicate();
                self.listing.start(&self.cx);
            }
            VmReport::Saved(seq) => {
                if seq.is_none() {
                    self.admission.pause_failed();
                }
                self.saved(seq);
            }
            VmReport::ReadyToLeave { has_memory } => self.end_preparation(has_memory),
            VmReport::LastTicket(ticket) => self.await_commit(ticket),
            VmReport::Snapshot(report) => self.on_snapshot(*report),
            VmReport::Paced(stretch) => {
                self.local.stretch = stretch;
                self.local.paced_ms = self.cx.now_ms();
            }
            VmReport::Rebased { base, newest, dropped, staging } => {
                tracing::debug!(%service, newest = %newest.short(), "started a new generation");
                self.cx.problems.clear(&[ProblemKind::Rebase]);
                self.cx.events.add(Happening::Rebased { service, base, dropped });
                self.replicate();
                drop(staging);
                self.listing.start(&self.cx);
            }
            VmReport::Warning(what) => self.cx.warn(what),
            // A failure to take a snapshot recurs at every tick.
            VmReport::Problem(kind @ ProblemKind::Snapshot, what)
                if self.cx.problems.first_of(&[kind]) == Some(&what) => {}
            VmReport::Problem(kind, what) => self.cx.raise(kind, what),
        }
    }

    fn on_stall(&mut self, is_stalled: bool) {
        self.local.is_stalled = is_stalled;
        if is_stalled {
            self.cx.warn("the guest is paused because its disk cannot be read or written");
        }
    }

    fn on_renewed(&mut self, term: Term, origin: Option<TermOrigin>) {
        // A resignation names the present term, so the state machine must keep that.
        if self.resignation.is_none() {
            tracing::info!(service = %self.cx.service, %term, "the primary continues in a greater term");
            self.input(Input::Renewed { term, origin });
            self.replicate();
        }
    }

    /// Handles an input from a peer or a task.
    fn on_input(&mut self, input: Input) {
        let mut heartbeat = None;
        let may_back_primary = matches!(input, Input::Verdict { .. });
        match &input {
            Input::Ballot { from, ballot: Some(_), .. } => _ = self.takeover.refusing.remove(from),
            Input::Peer { .. } => self.vm.signals().note_unsettled(),
            Input::Members(peers) => {
                self.cx.peers = peers.iter().copied().collect();
                self.read_roster();
                self.takeover.refusing.retain(|peer| peers.contains(peer));
                self.cx.notes.retain(|peer, _| peers.contains(peer));
                self.cx.unreadable_logs.retain(|peer, _| peers.contains(peer));
            }
            Input::Heartbeat(received) => heartbeat = Some(received.clone()),
            _ => {}
        }
        self.input(input);
        if let Some(heartbeat) = heartbeat {
            self.durability.heartbeat(&mut self.cx, &self.machine, &heartbeat);
            self.measure_heartbeat(&heartbeat);
        }
        if may_back_primary {
            self.retry_deferred_level();
        }
    }

    fn on_vm_input(&mut self, input: Input) {
        self.cx.problems.clear(ProblemKind::ended_by(&input));
        if matches!(input, Input::Exited { .. } | Input::StartFailed { .. } | Input::Stopped) {
            self.forget_vm();
            self.channel.close(&self.cx);
        }
        match input {
            Input::StartFailed { term } | Input::Exited { term } => self.on_vm_failure(term, input),
            Input::Stopped => {
                self.input(input);
                self.on_vm_stopped();
            }
            input => self.input(input),
        }
    }

    /// A snapshot was committed to the local store. Its replication starts here.
    fn on_snapshot(&mut self, SnapshotReport { push, pause_ms, resumed_at, seconds }: SnapshotReport) {
        self.cx.problems.clear(&[ProblemKind::Snapshot]);
        self.local.snapshot_taken(self.cx.now_ms(), pause_ms);
        // A mark that was given during a snapshot that failed is two snapshots away.
        if push.seq < self.local.marked_seq {
            self.vm.signals().note_activity();
        }
        self.meter.snapshot_taken(pause_ms, seconds);
        self.channel.snapshot_taken(resumed_at);
        self.host.snapshot_stored(push.bytes_new);
        self.durability.replicate_snapshot(&self.cx, &self.machine, &self.merging.merger, push.snapshot);
        self.cx.events.add(Happening::Snapshot {
            service: self.cx.service.clone(),
            snapshot: push.snapshot,
            seq: push.seq,
            pause_ms,
            bytes_in: push.bytes_in,
            bytes_new: push.bytes_new,
            chunks_changed: push.chunks_changed,
            seconds,
        });
        self.listing.start(&self.cx);
    }

    /// A node publishes only its own terms. The primary fetches any other snapshot when an operator resolves it.
    fn on_salvaged(&mut self, snapshot: SnapshotId) {
        let own = self.cx.cluster.node_id();
        if self.cx.store.manifest(snapshot).is_ok_and(|(manifest, _)| manifest.term.node == own) {
            self.durability.replicate_snapshot(&self.cx, &self.machine, &self.merging.merger, snapshot);
        }
        self.listing.start(&self.cx);
    }

    pub(super) fn replicate(&self) {
        self.durability.replicate(&self.cx, &self.machine, &self.merging.merger);
    }

    /// A snapshot that this node published now survives `level` node losses.
    fn on_level(&mut self, snapshot: SnapshotId, level: Option<u32>) {
        let change = self.durability.assess(&self.cx, &self.machine, snapshot, level);
        let Some(LevelChange { durable, confirmed_in }) = change else { return };
        let Durable { term, seq, level, .. } = durable;
        self.input(Input::Durable { snapshot, seq, level });
        let Some(current) = confirmed_in else { return };
        self.channel.durable(&self.cx, &self.vm, term, seq);
        if self.merging.snapshot_durable(&self.cx, current, seq) {
            self.replicate();
        }
        self.durability.advance(&mut self.cx, &self.machine, durable);
    }

    pub(super) fn retry_deferred_level(&mut self) {
        if let Some((snapshot, level)) = self.durability.take_deferred(&self.cx, &self.machine) {
            self.on_level(snapshot, Some(level));
        }
    }

    fn on_listing(&mut self, Listing { stored, merged, inherited, missing_key, has_manifests }: Listing) {
        self.merging.resolver.listed(&self.cx, &stored, inherited);
        self.merging.merger.listed(&self.cx, &self.machine, &stored, &merged, &mut self.random);
        let held: Vec<SnapshotSummary> = stored.into_iter().map(|one| one.summary).collect();
        let running = self.machine.primary_term();
        // A replaced primary keeps its paused VM until this catalog lists its last snapshot, which must not wait for
        // the next periodic one.
        if !self.local.awaits_remainder()
            && running.is_some_and(|term| has_new_rival(&self.cx.held, &held, term))
        {
            self.replicate();
        }
        self.cx.held = held;
        let what = missing_key.map(|key| {
            format!(
                "the newest snapshot is encrypted with key {key}, which this node lacks, as happens after a key \
                 change. Copy the secret file from a node whose `snapctl key list` shows that key, and restart this \
                 node. Until then it stores and serves replicas, but cannot run the service"
            )
        });
        self.cx.track(ProblemKind::Key, what);
        self.input(Input::Readable(missing_key.is_none()));
        self.input(Input::HasManifests(has_manifests));
        self.input(Input::Known(offered(&self.cx.held, self.cx.cluster.node_id())));
        for tip in merged {
            self.machine.settle(tip);
        }
        self.update_hot_standby();
        self.pins.listed(&self.cx);
        self.tick_resolver();
        self.durability.mark(&mut self.cx, &self.machine);
    }
}
