//! Feeds the service's meter, and assembles its health and the health report that the standbys receive.

use std::collections::BTreeMap;

use sustain_failover::Role;
use sustain_failover::pacing::{PaceCause, Stretch};
use sustain_failover::space::Level;
use sustain_failover::throttle::ThrottleCause;
use sustain_proto::wire::{HealthReport, Heartbeat, PowerState, RunRecord};
use sustain_proto::{Held, NodeId, Term};

use super::Driver;
use crate::clock::{self, millis};
use crate::limits;
use crate::service::jobs::durability::is_cut_off;
use crate::service::status::{RestoreProof, SiteStatus, SnapshotPace, Standby};
use crate::service::types::service_health::{Primary, Replication, ServiceHealth, Sign, StandbyHealth};
use crate::service::types::{ConditionBits, Flag, Life, ProblemKind, Problems};

impl Driver {
    /// Counts the members whose disks are in trouble. One that is down to its reserve may still follow the log, but
    /// the guest could hardly write once a majority needed it.
    fn sick_members(&self, now_ms: u64) -> usize {
        let lacks_room = |level: Option<Level>| level.is_some_and(|level| level.spare_bytes() == 0);
        let peers = self.machine.views(now_ms).filter(|(peer, view)| {
            view.readiness.is_full || lacks_room(self.cx.notes.get(peer).and_then(|notes| notes.space))
        });
        peers.count() + usize::from(self.host.disk_trouble().is_some() || lacks_room(self.host.level()))
    }

    /// The problems that the jobs have raised, and the two for which the status has fields of their own.
    fn problems(&self) -> Problems {
        let now_ms = self.cx.now_ms();
        let mut all = self.cx.problems.clone();
        if self.local.is_stalled {
            let what = "the guest is paused because its disk cannot be read or written";
            all.set(ProblemKind::Stalled, what.to_owned(), now_ms);
        }
        // The status calls a snapshot late sooner, which a loaded host causes now and then.
        if self.is_snapshot_late() && self.local.overdue_ms(now_ms) > Some(millis(limits::DURABLE_LATE_MIN)) {
            all.set(ProblemKind::Overdue, "snapshots are overdue".to_owned(), now_ms);
        }
        all
    }

    /// Whether a failure of this primary may lose what its guest has not synced.
    pub(super) fn is_disk_only(&self) -> bool {
        !self.policy.durability.saves_memory()
            || (self.machine.is_logging() && self.cx.log.disk.is_disk_only())
    }

    /// What this node reports to its peers.
    pub(super) fn health_report(&self) -> HealthReport {
        let mark = self.machine.watermark();
        let surviving_seq = self.surviving_seq();
        let survives = |seq: Option<u64>| seq.is_some() && surviving_seq >= seq;
        let states = [
            (self.machine.role() == Role::Server, Flag::Established),
            (self.handover.is_active() || self.machine.is_switching(), Flag::HandingOver),
            (self.local.awaits_remainder(), Flag::Loading),
            (self.local.remainder.is_some(), Flag::Incomplete),
            (survives(mark.map(|mark| mark.running_seq)), Flag::NewestOffSite),
            (survives(mark.and_then(|mark| Some(mark.durable?.1))), Flag::DurableOffSite),
            (is_cut_off(&self.cx, &self.machine), Flag::NoOtherSite),
            (self.machine.commits_output(), Flag::VotersCounted),
            (self.machine.commits_output() && self.is_disk_only(), Flag::DiskOnly),
            (self.log.spare_voters() >= 1, Flag::SpareVoter),
            (self.log.spare_voters() >= 2, Flag::SecondSpareVoter),
            (self.host.cpu.has_spare_time(), Flag::SpareCpu),
        ];
        // The VM thread notices activity only at its next tick, and not while it is stuck or failing.
        let is_current = !self.vm.signals().has_activity()
            && !self.is_snapshot_late()
            && !self.cx.problems.has(ProblemKind::Snapshot);
        let stretch = self.local.stretch.filter(|stretch| is_current || stretch.cause != PaceCause::Idle);
        let all = states.into_iter().chain(stretch.map(|stretch| (true, stretch.cause.into())));
        let all = all.chain(self.log.throttle().map(|cause| (true, cause.into())));
        let flags: ConditionBits = all.filter_map(|(is_so, flag)| is_so.then_some(flag)).collect();
        let problems: ConditionBits = self.problems().iter().map(|(problem_kind, _)| problem_kind).collect();
        let last = self.meter.last_snapshot;
        HealthReport {
            conditions: flags.with(problems).0,
            pause_us: last.map(|last| last.0),
            snapshot_ms: last.map_or(0, |last| last.1),
            interval_ms: stretch.map_or(0, |stretch| stretch.interval_ms.try_into().unwrap_or(u32::MAX)),
        }
    }

    /// On the primary: the number of the running branch's newest snapshot that survives the loss of its site.
    fn surviving_seq(&self) -> Option<u64> {
        let tip = Held { term: self.machine.state().reign()?.term, seq: u64::MAX };
        let newest = self.cx.cluster.site_copies(&self.cx.service).newest();
        newest.filter(|held| self.machine.includes(tip, *held)).map(|held| held.seq)
    }

    pub(super) fn site(&self) -> Option<SiteStatus> {
        let term = self.machine.live_primary(self.cx.now_ms())?;
        // A primary of the previous release reports nothing.
        let (health_report, _) = self.health_report_of(term).filter(|(_, leads)| *leads)?;
        let status = self.cx.sites.status(term.node, ConditionBits(health_report.conditions))?;
        Some(SiteStatus { surviving_seq: self.surviving_seq(), ..status })
    }

    /// How the live primary's pace differs from the configured one.
    fn stretch(&self) -> Option<Stretch> {
        let health_report = self.current_health_report(self.machine.live_primary(self.cx.now_ms())?);
        let is_cause = |cause: &PaceCause| ConditionBits(health_report.conditions).has(Flag::from(*cause));
        let cause = PaceCause::ALL.into_iter().find(is_cause)?;
        Some(Stretch { cause, interval_ms: health_report.interval_ms.into() })
    }

    /// Why the live primary slows its guest down, if it does.
    pub(super) fn throttle(&self) -> Option<ThrottleCause> {
        self.primary_bits().throttle()
    }

    /// The flags and problems of the live primary; none if there is no such node.
    pub(super) fn primary_bits(&self) -> ConditionBits {
        let primary = self.machine.live_primary(self.cx.now_ms());
        ConditionBits(primary.map_or(0, |term| self.current_health_report(term).conditions))
    }

    pub(super) fn pace(&self) -> Option<SnapshotPace> {
        let stretch = self.stretch();
        self.machine.has_primary(self.cx.now_ms()).then(|| SnapshotPace {
            interval_ms: stretch.map_or(millis(self.cx.interval), |stretch| stretch.interval_ms),
            cause: stretch.map(|stretch| stretch.cause),
            lag_ms: self.replication(self.cx.now_ms()).lag_ms,
        })
    }

    /// The health report of the primary of `term`, and whether that node still claimed to lead in it.
    fn health_report_of(&self, term: Term) -> Option<(HealthReport, bool)> {
        let (health_report, leads) = if term.node == self.cx.cluster.node_id() {
            (self.health_report(), self.machine.state().leading_term())
        } else {
            let view = self.machine.last_view(&term.node)?;
            (view.readiness.health_report, view.primary)
        };
        Some((health_report, leads.is_some_and(|leads| leads.run() == term.run())))
    }

    fn current_health_report(&self, term: Term) -> HealthReport {
        self.health_report_of(term)
            .filter(|(_, leads)| *leads)
            .map(|(health_report, _)| health_report)
            .unwrap_or_default()
    }

    /// Runs after every step of the state machine.
    pub(super) fn measure_step(&mut self) {
        if let Some((health_report, leads)) =
            self.meter.established().and_then(|term| self.health_report_of(term))
        {
            // A primary that dies during a handover has still failed. One that has stepped down stays excused.
            if leads || ConditionBits(health_report.conditions).has(Flag::HandingOver) {
                self.meter.set_handed_over(!leads);
            }
        }
        let own = self.machine.watermark().filter(|mark| Some(mark.term) == self.machine.primary_term());
        if let Some(sign) = own.map(|mark| self.sign(mark)) {
            self.meter.observe(self.cx.now_ms(), sign);
        }
    }

    /// Runs after the state machine has received a heartbeat.
    pub(super) fn measure_heartbeat(&mut self, heartbeat: &Heartbeat) {
        if self.machine.watermark() == Some(heartbeat) {
            self.meter.observe(self.cx.now_ms(), self.sign(heartbeat));
        }
    }

    fn sign(&self, heartbeat: &Heartbeat) -> Sign {
        let health_report = self.current_health_report(heartbeat.term);
        Sign {
            term: heartbeat.term,
            origin: heartbeat.origin,
            is_own: heartbeat.term.node == self.cx.cluster.node_id(),
            conditions: ConditionBits(health_report.conditions),
            running_seq: heartbeat.running_seq,
            durable_seq: heartbeat.durable.map(|(_, seq)| seq),
            level: heartbeat.level,
            is_off: self.power() == Some(PowerState::Stopped),
            snapshot_ms: health_report.snapshot_ms,
        }
    }

    pub(super) fn replication(&self, now_ms: u64) -> Replication {
        let mark = self.machine.watermark();
        let mut replication = self.meter.replication(now_ms);
        // The snapshot is from before this node heard its primary, so only that node's wall clock tells its age.
        replication.lag_ms = replication.lag_ms.or_else(|| {
            let (manifest, _) = self.cx.store.manifest(mark?.durable?.0).ok()?;
            Some(clock::wall_ms().saturating_sub(manifest.time_ms))
        });
        replication
    }

    /// The known runs, each with the name of its node and the number of its last snapshot that this node knows of.
    fn runs(&self) -> Vec<(RunRecord, String, u64)> {
        let stored = self.cx.held.iter().map(|one| (one.term, one.seq));
        let mut last = BTreeMap::new();
        for (term, seq) in stored.chain(self.meter.tip().map(|tip| (tip.term, tip.seq))) {
            last.entry(term.run()).and_modify(|last| *last = seq.max(*last)).or_insert(seq);
        }
        let describe = |record: RunRecord| {
            let seq = last.get(&record.term.run()).copied().unwrap_or(0);
            (
                record,
                self.cx.names.of(&record.term.node),
                seq.max(record.durable_seq).max(record.retained_seq),
            )
        };
        self.machine.runs().into_iter().map(describe).collect()
    }

    /// Returns a standby's ID, its name and whether it could take over.
    fn rate(&self, standby: Standby) -> (NodeId, String, StandbyHealth) {
        let is_own = standby.id == self.cx.cluster.node_id();
        // A peer that has never described itself is not known to be ready.
        let is_known = is_own || self.machine.last_view(&standby.id).is_some();
        let standby_health = match standby.obstacle {
            None if standby.proof == Some(RestoreProof::Pending) => StandbyHealth::Unproven,
            None if is_known => StandbyHealth::Ready,
            None => StandbyHealth::Unfit,
            Some(_) if is_own || self.machine.reaches(&standby.id) => StandbyHealth::Unfit,
            Some(_) if self.hosting.was_drained(&standby.id) => StandbyHealth::SwitchedOff,
            Some(_) => StandbyHealth::Unreachable,
        };
        (standby.id, standby.node, standby_health)
    }

    pub(super) fn service_health(&self) -> ServiceHealth {
        let now_ms = self.cx.now_ms();
        let names = &self.cx.names;
        let established = self.meter.established();
        let notes = self.primary_notes();
        let primary = self.machine.live_primary(now_ms).map(|term| Primary {
            term,
            name: names.of(&term.node),
            is_established: established.is_some_and(|established| established.run() == term.run()),
            power: self.power().unwrap_or(PowerState::Running),
            conditions: ConditionBits(self.current_health_report(term).conditions),
            is_committed: notes.as_ref().is_some_and(|notes| notes.guarantee.has_log()),
            lacks_space: notes.as_ref().is_some_and(|notes| notes.lacks_space),
            life: notes.as_ref().map_or(Life::Booting, |notes| notes.life),
        });
        let is_served = primary.as_ref().is_some_and(|primary| primary.is_established);
        ServiceHealth {
            service: self.cx.service.clone(),
            is_created: self.policy.is_created,
            tolerance: self.cx.tolerance,
            interval_ms: millis(self.cx.interval),
            stretch: self.stretch(),
            needs_majority: self.admission.needs_majority(),
            minority_needs_operator: self.policy.minority_needs_operator,
            members: self.cx.peers.len() + 1,
            reachable: self.machine.reachable() + 1,
            stores: self.machine.storing_peers(),
            reachable_stores: self.machine.reachable_stores(),
            sick: self.sick_members(now_ms),
            pause_us: primary.as_ref().and_then(|primary| self.current_health_report(primary.term).pause_us),
            primary,
            established,
            last_primary: established.map(|term| names.of(&term.node)),
            unserved_ms: self.meter.unserved_ms(now_ms),
            obstacle: self.machine.obstacle(),
            awaits_operator: self.machine.awaits_operator(),
            local: self.problems(),
            unapplied: Vec::new(),
            docker: self.policy.is_compose.then(|| self.containers.docker().clone()),
            is_nearly_full: self.containers.is_nearly_full,
            is_unsynced: self.containers.is_unsynced,
            absent_shares: self.containers.absent_shares.clone(),
            replication: if is_served { self.replication(now_ms) } else { Replication::default() },
            site: self.site(),
            standbys: self
                .host
                .standbys(&self.cx, &self.machine)
                .into_iter()
                .map(|it| self.rate(it))
                .collect(),
            losses_max: self.hosting.prospect(&self.cx.service).map_or(u32::MAX, |it| it.losses_max),
            conflicts: self.merging.conflicts.list().to_vec(),
            takeover: self.meter.takeover,
            runs: self.runs(),
            latencies: self.meter.latencies.clone(),
        }
    }
}
