//! Three nodes with clients that never stop, and the steps that faults and checks are made of.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use rustix::process::Signal;
use serde_json::Value;
use sustain_testkit::http;

use super::clients::{Clients, Pauses, delivered, is_greeted, sqlite_rows};
use super::connections::Connections;
use super::footprint::Meter;
use super::gaps::Gaps;
use super::ledger::{Finding, Ledger, Protocol};
use super::partition;
use crate::counter::{has_current_voters, waits_for_quorum};
use crate::faults::disk::Condition;
use crate::faults::handicap::Handicap;
use crate::faults::testbed::{Testbed, ensure, name, names, retry};
use crate::faults::workload::Postgres;

/// How long clients must stay without an answer. It is longer than a takeover.
const SILENCE: Duration = Duration::from_secs(5);
/// How long an accepted message may stay in Postfix's queue after a later one was delivered.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a node must have called the service safe before it is taken at its word.
const SAFE_FOR: Duration = Duration::from_secs(3);
/// How soon after the loss of a node a service that was called safe must answer again.
const SURVIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Causes a fault and checks the cluster's reaction. Its second argument is the primary, followed by the standbys.
/// A witness takes the place of the second standby.
pub(super) type Inject = fn(&mut Trial, [u8; 3]) -> Result<(), String>;

pub(super) struct Trial {
    handicaps: Vec<Handicap>,
    /// It is dropped before the clients, so that none of them waits for an answer.
    pub(super) bed: Testbed,
    pub(super) clients: Clients,
    guest: Postgres,
    /// Measures the witness, if there is one.
    pub(super) meter: Option<Meter>,
    /// The term after the last recovery.
    term: Value,
    /// The rate of the nodes' uplinks between faults, if they are limited.
    uplink_megabits: Option<u32>,
    /// How often a node was killed after the service was called safe, and how often that stopped it.
    pub(super) safe_tested: usize,
    pub(super) false_safe: usize,
    /// The share of the uplink that the current fault's work has used, in percent.
    pub(super) uplink_used: Option<u64>,
}

impl Trial {
    pub(super) fn start(bed: Testbed, uplink_megabits: Option<u32>) -> Self {
        let pauses = if uplink_megabits.is_some() { Pauses::LONG } else { Pauses::USUAL };
        let guest = if bed.is_bridged() { Postgres::Bridged } else { Postgres::Forwarded };
        Self {
            clients: Clients::start(&bed, guest, pauses),
            guest,
            meter: bed.witness.map(|node| Meter::start(&bed, node)),
            bed,
            term: Value::Null,
            handicaps: Vec::new(),
            uplink_megabits,
            safe_tested: 0,
            false_safe: 0,
            uplink_used: None,
        }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.clients.ledger.lock()
    }

    pub(super) fn connections(&self) -> MutexGuard<'_, Connections> {
        self.clients.connections.lock()
    }

    pub(super) fn gaps(&self) -> MutexGuard<'_, Gaps> {
        self.clients.gaps.lock()
    }

    /// Excuses the clients of these nodes until the next recovery, unless they connect to the guest itself.
    pub(super) fn set_away(&self, nodes: &[u8]) {
        self.connections().set_away(nodes);
        if !self.bed.is_bridged() {
            self.gaps().set_away(nodes);
        }
    }

    pub(super) fn inject(&mut self, label: &str, inject: Inject) -> Result<(), String> {
        let primary = self.bed.wait_for_primary()?;
        self.bed.note(&format!("{label}: primary {}", name(primary)));
        // The first standby has the higher priority.
        let standbys: Vec<u8> = (0..3).filter(|node| *node != primary).collect();
        self.connections().begin_fault();
        self.gaps().begin_fault();
        inject(self, [primary, standbys[0], standbys[1]])
    }

    /// Records the peak memory of the witness, which is forgotten when its process ends.
    fn measure_witness(&mut self) {
        if let Some(meter) = &mut self.meter {
            meter.read_memory(&self.bed);
        }
    }

    fn repair(&mut self) {
        self.measure_witness();
        self.handicaps.clear();
        for node in 0..3 {
            let process = &mut self.bed.cluster.nodes[node];
            let has_exited = process.as_mut().is_some_and(|daemon| daemon.try_wait().unwrap().is_some());
            let has_failed = process.is_some() && self.bed.disks[node].condition == Condition::Failed;
            if has_exited || has_failed {
                self.bed.cluster.kill(node);
            }
            self.bed.disks[node].repair();
            self.bed.disks[node].free();
            match self.uplink_megabits {
                Some(megabits) => self.bed.network().limit_upload(node as u8, megabits),
                None if self.bed.sites.is_none() => self.bed.network().unlimit_link(node as u8),
                None => {}
            }
        }
        self.heal();
        self.bed.start_nodes();
    }

    /// Repairs every fault, and waits until all clients are served, all voters are current and no problem is left.
    pub(super) fn recover(&mut self) -> Result<(), String> {
        self.repair();
        self.bed.note("  repaired");
        self.expect_service(&[0, 1, 2])?;
        let term = self.bed.wait("three current voters and no problem", || {
            let pcs = self.bed.pcs();
            let all = pcs.iter().map(|node| self.status(*node)).collect::<Result<Vec<_>, _>>()?;
            let problem = all.iter().map(|status| &status["problem"]).find(|problem| !problem.is_null());
            problem.map_or(Ok(()), |problem| Err(problem.to_string()))?;
            let primary = all.iter().position(|status| status["role"] == "server").ok_or("no primary")?;
            let status = || self.status(pcs[primary]).ok();
            ensure(has_current_voters(3, status), || all[primary]["log"].to_string())?;
            Ok(all[primary]["term"].clone())
        })?;
        self.connections().end_fault(term != self.term);
        self.term = term;
        Ok(())
    }

    /// Reads everything from the service, and compares it with what the clients were told.
    pub(super) fn verify(&self) -> Result<Vec<Finding>, String> {
        let next = self.ledger().entries.len();
        let pcs = self.bed.pcs();
        let node = pcs[next % pcs.len()];
        let [rows, mail] = [Protocol::Postgres, Protocol::Smtp].map(|protocol| self.ledger().told(protocol));
        let read_rows = self.bed.read(node)?;
        let mut read_mail = self.read_mail(node, &mail, next)?;
        self.bed.note(&format!("  read {} rows and {} messages", read_rows.len(), read_mail.len()));
        let mut findings = self.ledger().judge(Protocol::Postgres, &rows, &read_rows);
        if self.bed.is_disk_mode() {
            // After any power cut, Postfix repeats the deliveries that it had not removed from its queue.
            read_mail.sort_unstable();
            read_mail.dedup();
            let told = self.ledger().told(Protocol::Sqlite);
            let read = self.bed.as_client(node, sqlite_rows).map_err(|error| format!("SQLite: {error}"))?;
            findings.extend(self.ledger().judge(Protocol::Sqlite, &told, &read));
        }
        findings.extend(self.ledger().judge(Protocol::Smtp, &mail, &read_mail));
        Ok(findings)
    }

    /// Reads the mailbox once it has all expected messages, or once Postfix has long been delivering later ones.
    fn read_mail(&self, node: u8, expected: &BTreeSet<usize>, next: usize) -> Result<Vec<usize>, String> {
        let read = || {
            self.bed
                .as_client(node, |address| delivered(self.guest, address))
                .map_err(|error| error.to_string())
        };
        let is_complete = |values: &[usize]| expected.is_subset(&values.iter().copied().collect());
        let mut values = self.bed.wait("the delivery of mail", || {
            let values = read()?;
            let has_later = values.iter().any(|value| *value >= next);
            ensure(has_later || is_complete(&values), || "the queue is behind".into()).map(|()| values)
        })?;
        // The verdict names the messages that are still missing.
        let _ = retry(DELIVERY_TIMEOUT, "the remaining mail", || {
            if !is_complete(&values) {
                values = read()?;
            }
            ensure(is_complete(&values), String::new)
        });
        Ok(values)
    }

    /// Whether a write from this value on was acknowledged through a node.
    pub(super) fn is_acknowledged(&self, from: usize, node: u8, protocol: Protocol) -> bool {
        self.ledger().entries[from..]
            .iter()
            .any(|it| it.is_acknowledged && (it.node, it.protocol) == (node, protocol))
    }

    /// Waits until each client of these nodes has a new write acknowledged. A guest on the LAN must serve all clients.
    pub(super) fn expect_service(&self, nodes: &[u8]) -> Result<(), String> {
        let next = self.ledger().entries.len();
        let nodes = if self.bed.is_bridged() { self.bed.pcs() } else { self.bed.pcs_among(nodes) };
        let mut clients =
            nodes.iter().flat_map(|node| Protocol::of(&self.bed).iter().map(|protocol| (*node, *protocol)));
        clients.try_for_each(|(node, protocol)| {
            self.bed.wait(&format!("a write of {protocol:?} through {}", name(node)), || {
                ensure(self.is_acknowledged(next, node, protocol), || "none was acknowledged".into())
            })
        })?;
        let path = if self.bed.is_bridged() { "the LAN".to_owned() } else { names(&nodes) };
        self.bed.note(&format!("  clients are served through {path}"));
        Ok(())
    }

    /// Requires that no new request through these nodes is answered, and that one of them reports a lack of quorum.
    pub(super) fn expect_silence(&self, nodes: &[u8]) -> Result<(), String> {
        self.expect_silence_because(nodes, waits_for_quorum)
    }

    /// Requires that no new request through these nodes is answered, and that the status of one gives the reason.
    pub(super) fn expect_silence_because(
        &self,
        nodes: &[u8],
        gives_reason: impl Fn(&Value) -> bool,
    ) -> Result<(), String> {
        let next = self.ledger().entries.len();
        if self.bed.is_disk_mode() {
            std::thread::sleep(super::disk_mode::LEASE);
        }
        let guest = self.guest;
        let probe =
            |node: &u8| self.bed.spawn_client(*node, move |address| is_greeted(guest, address, SILENCE));
        let probes: Vec<_> = nodes.iter().map(probe).collect();
        std::thread::sleep(SILENCE);
        let greeted = probes.into_iter().filter_map(|probe| probe.join().unwrap().then_some(())).count();
        ensure(greeted == 0, || "a client was greeted without a quorum".into())?;
        let reason = self.bed.wait("the status to give the reason", || {
            let all = nodes.iter().map(|node| self.status(*node)).collect::<Result<Vec<_>, _>>()?;
            let problems = || all.iter().map(|status| status["problem"].to_string()).collect::<String>();
            all.iter()
                .find(|status| gives_reason(status))
                .map(|it| it["problem"].clone())
                .ok_or_else(problems)
        });
        let is_answered =
            self.ledger().entries[next..].iter().any(|it| it.is_acknowledged && nodes.contains(&it.node));
        ensure(!is_answered, || "a write was acknowledged without a quorum".into())?;
        self.bed.note(&format!("  no answer through {}: {}", names(nodes), reason?["what"]));
        Ok(())
    }

    /// Lets the clients run for a while.
    pub(super) fn observe(&self, seconds: u64) {
        std::thread::sleep(Duration::from_secs(seconds));
    }

    pub(super) fn says_safe(&self, node: u8) -> bool {
        let status = http::get_unix(&self.bed.cluster.admin_socket(node.into()), "/v1/status", SAFE_FOR);
        status.and_then(|status| status.json()).is_ok_and(|status| status["verdicts"][0]["safety"] == "safe")
    }

    /// Watches the verdicts of all nodes. If one says "safe" for 3 s, kills the victim, requires that the service
    /// survives, and returns true. Gives up after `patience`, when no node says so.
    pub(super) fn test_safety(&mut self, victim: u8, patience: Duration) -> Result<bool, String> {
        let began = Instant::now();
        let mut safe_since = [None; 3];
        let claimant = loop {
            for node in self.bed.pcs() {
                let since = &mut safe_since[usize::from(node)];
                let asked = Instant::now();
                *since = self.says_safe(node).then(|| since.unwrap_or(asked));
            }
            let has_lasted = |since: &Option<Instant>| since.is_some_and(|since| since.elapsed() >= SAFE_FOR);
            if let Some(node) =
                safe_since.iter().position(has_lasted).filter(|node| self.says_safe(*node as u8))
            {
                break node as u8;
            }
            if began.elapsed() >= patience && safe_since == [None; 3] {
                self.bed.note("  no node calls the service safe");
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        self.bed.note(&format!("  {} calls the service safe", name(claimant)));
        self.safe_tested += 1;
        self.kill(&[victim]);
        let next = self.ledger().entries.len();
        let is_served =
            || ensure(self.ledger().entries[next..].iter().any(|it| it.is_acknowledged), String::new);
        if retry(SURVIVAL_TIMEOUT + self.bed.boot_time.unwrap_or_default(), "a write", is_served).is_err() {
            self.false_safe += 1;
            return Err(format!(
                "{} said \"safe\", but the loss of {} stopped the service",
                name(claimant),
                name(victim)
            ));
        }
        Ok(true)
    }

    /// Waits until the status of each PC among these nodes has a problem that names the sick one.
    pub(super) fn expect_report(&self, nodes: &[u8], sick: u8) -> Result<(), String> {
        for node in &self.bed.pcs_among(nodes) {
            let what = retry(SURVIVAL_TIMEOUT, &format!("{} to report {}", name(*node), name(sick)), || {
                let what = self.status(*node)?["problem"]["what"].to_string();
                ensure(what.contains(&name(sick)), || what.clone()).map(|()| what)
            })?;
            self.bed.note(&format!("  {} reports {what}", name(*node)));
        }
        Ok(())
    }

    /// Gives a node a handicap until the next recovery.
    pub(super) fn hinder(&mut self, node: u8, what: &str, handicap: fn(u32) -> Handicap) {
        self.set_away(&[node]);
        self.handicaps.push(handicap(self.bed.cluster.nodes[usize::from(node)].as_ref().unwrap().id()));
        self.bed.note(&format!("  {} {what}", name(node)));
    }

    pub(super) fn status(&self, node: u8) -> Result<Value, String> {
        let status = self.bed.cluster.admin(node.into(), "/v1/status").map_err(|error| error.to_string())?;
        Ok(status["services"][0].clone())
    }

    pub(super) fn kill(&mut self, nodes: &[u8]) {
        self.set_away(nodes);
        self.measure_witness();
        // Signal all before waiting for any, so that none of them takes over in between.
        nodes.iter().for_each(|node| self.bed.cluster.signal((*node).into(), Signal::KILL));
        nodes.iter().for_each(|node| self.bed.cluster.kill((*node).into()));
        self.bed.note(&format!("  killed {}", names(nodes)));
    }

    pub(super) fn fill(&mut self, node: u8) {
        self.bed.disks[usize::from(node)].fill();
        self.bed.note(&format!("  filled the disk of {}", name(node)));
    }

    pub(super) fn isolate(&mut self, node: u8) {
        self.set_away(&[node]);
        let rest: Vec<u8> = (0..3).filter(|other| *other != node).collect();
        match &self.bed.sites {
            Some(sites) => partition::isolate(sites, node),
            None => self.bed.cluster.network_mut().partition(&[&[node], &rest]),
        }
        self.bed.note(&format!("  cut off {}", name(node)));
    }

    /// Drops packets in one direction between a single node and the others. Not for sites.
    pub(super) fn block(&mut self, from: &[u8], to: &[u8]) {
        self.set_away(if from.len() == 1 { from } else { to });
        self.bed.cluster.network_mut().block_groups(from, to);
        self.bed.note(&format!("  blocked packets from {} to {}", names(from), names(to)));
    }

    pub(super) fn heal(&mut self) {
        match &self.bed.sites {
            Some(sites) => partition::heal(sites),
            None => self.bed.cluster.network_mut().heal(),
        }
    }

    /// Saves the ledger and each node's status beside the logs.
    pub(super) fn save_state(&self) {
        self.bed.save_state();
        let line = |(value, entry)| format!("{value} {entry:?}\n");
        let lines: String = self.ledger().entries.iter().enumerate().map(line).collect();
        fs::write(self.bed.logs.join("writes.log"), lines).unwrap();
    }
}
