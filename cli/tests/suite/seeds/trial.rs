//! Carries out the plan of one seed, and judges each round by the clients' history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::bed::{Bed, NODES, PATIENCE};
use super::clients::{Clients, HOST_PORT, History, Pin, ask};
use super::plan::{Fault, HOUR_MS, Mode, Order, Origin, Plan, Role, Step};
use crate::fake_vm::{self, GUEST_PORT};
use crate::faults::testbed::{SERVICE, ensure, name, retry};

/// The time for which an operator lets a command run during a fault.
const SHORT_PATIENCE: Duration = Duration::from_secs(10);

/// How soon after a fault the verdict must be true.
const NOTICE: Duration = Duration::from_secs(10);

/// How often an operator repeats a pin that warns, as it does while a node is still recovering from a fault.
const PIN_ATTEMPTS: usize = 20;
const PIN_PAUSE: Duration = Duration::from_secs(2);

/// How long two nodes get to take over without the third. That includes their delay after a start.
const HEAD_START: Duration = Duration::from_secs(6);

/// A service that has answered nobody for this long has stopped answering.
const SILENCE: Duration = Duration::from_secs(8);

const MEMORY: &str = "256M";

/// What has happened in the current round.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent events")]
struct Round {
    has_had_fault: bool,
    /// Whether a node has had a fault, and not only the VM.
    has_had_node_fault: bool,
    has_been_async: bool,
    has_pending_hardware: bool,
    /// The primary, a standby and the third node, as of the round's beginning.
    nodes: [u8; 3],
}

impl Round {
    fn node(&self, role: Role) -> u8 {
        self.nodes[role as usize]
    }
}

pub(super) struct Trial<'a> {
    bed: &'a mut Bed,
    history: Arc<Mutex<History>>,
    round: Round,
    has_periodic_snapshots: bool,
    /// The mode that was last ordered, unless a fault may have defeated that order.
    mode: Option<Mode>,
    /// The names of the pins that every PC must have.
    pins: Vec<String>,
    last_pin: Pin,
    /// The name of the pin that the rollback has made. Each plan that a seed draws has one rollback.
    undo_pin: Option<String>,
}

/// Returns the number of acknowledged writes, or the first violation.
pub(super) fn run(bed: &mut Bed, plan: &Plan) -> Result<usize, String> {
    create_service(bed, plan)?;
    let history = Arc::default();
    if plan.origin == Origin::Grown {
        grow(bed, &history)?;
    }
    set_archive(bed)?;
    let _clients = Clients::start(bed, &history);
    let has_periodic_snapshots = plan.interval_ms < HOUR_MS;
    let mut trial = Trial {
        bed,
        history,
        round: Round::default(),
        has_periodic_snapshots,
        mode: Some(plan.mode),
        pins: Vec::new(),
        last_pin: Pin::default(),
        undo_pin: None,
    };
    trial.settle()?;
    trial.take(Step::Pin(Role::Primary))?;
    for steps in &plan.rounds {
        for step in steps {
            trial.take(*step)?;
        }
        trial.settle()?;
    }
    trial.check_undo_pin()?;
    trial.bed.check_logs()?;
    Ok(trial.history.lock().acknowledged.len())
}

fn create_service(bed: &Bed, plan: &Plan) -> Result<(), String> {
    let kernel = fake_vm::kernel(bed.cluster.directory());
    bed.members().into_iter().for_each(|node| bed.cluster.wait_for_peers(node.into()));
    let Plan { mode, interval_ms, rebase_after, .. } = plan;
    let durability = match plan.origin {
        Origin::Complete => format!(" --durability {}", mode_name(*mode)),
        Origin::Grown => String::new(),
    };
    let line = format!(
        "service create {SERVICE} --kernel {} --forward {HOST_PORT}:{GUEST_PORT}{durability} \
         --interval {interval_ms}ms --rebase-after {rebase_after} --keep-last 1 --keep-hourly 0 --keep-daily 0 \
         --probe http:/ --disk-size 1M --memory {MEMORY}",
        kernel.display(),
    );
    bed.snapctl(0, &line, PATIENCE).map(drop)
}

fn set_archive(bed: &Bed) -> Result<(), String> {
    let directory = bed.cluster.directory().display();
    bed.snapctl(0, &format!("key export --recovery --to {directory}/recovery"), PATIENCE)?;
    for node in bed.pcs() {
        bed.snapctl(node, &format!("archive set {directory}/archive --every 10s"), PATIENCE)?;
    }
    Ok(())
}

/// Waits until any PC answers its client.
fn expect_service(history: &Mutex<History>, what: &str) -> Result<(), String> {
    let since = Instant::now();
    retry(PATIENCE, what, || {
        let mut history = history.lock();
        let is_served = history.served.iter().any(|sent| *sent > Some(since));
        // A state that lacks a write acknowledges no further one.
        ensure(is_served || history.violation.is_some(), || "no reply".to_owned())?;
        Ok(history.violation.take())
    })?
    .map_or(Ok(()), Err)
}

/// Kills and restarts the only node, and lets the others join. A client writes meanwhile, and must lose nothing.
fn grow(bed: &mut Bed, history: &Arc<Mutex<History>>) -> Result<(), String> {
    history.lock().enter(Mode::Sync);
    let _client = Clients::start(bed, history);
    expect_service(history, "service on one node")?;
    bed.inject(Fault::Kill, 0);
    bed.repair(0);
    expect_service(history, "service after a restart of the only node")?;
    for node in [1, 2] {
        bed.join(node)?;
        expect_service(history, "service after a node has joined")?;
    }
    Ok(())
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Sync => "sync",
        Mode::Disk => "disk",
        Mode::Async => "async",
    }
}

impl Trial<'_> {
    fn take(&mut self, step: Step) -> Result<(), String> {
        self.bed.note(&format!("{step:?}"));
        match step {
            Step::Inject(fault, role) => {
                self.inject(fault, self.round.node(role));
            }
            Step::Repair(role) => self.bed.repair(self.round.node(role)),
            Step::CrashVm => {
                let permit = self.bed.cluster.directory().join("may-crash");
                std::fs::write(&permit, "").unwrap();
                self.break_vm(&format!("crash {}", permit.display()));
            }
            Step::HangVm => self.break_vm("hang"),
            // The fault may well refuse the command, which must then do no harm.
            Step::Command(order, role) if self.round.has_had_fault => {
                let _ = self.command(order, self.round.node(role), SHORT_PATIENCE);
            }
            Step::Command(order, role) => self.command(order, self.round.node(role), PATIENCE)?,
            Step::Wait { ms } => std::thread::sleep(Duration::from_millis(ms)),
            Step::TestVerdict(fault, role) => self.test_verdict(fault, self.round.node(role))?,
            Step::Handicap(handicap, roles) => {
                self.round.has_had_fault = true;
                roles.iter().for_each(|role| self.bed.set_handicap(self.round.node(*role), Some(handicap)));
            }
            Step::PendHardware => {
                self.round.has_pending_hardware = true;
                self.set_memory("64M")?;
                retry(PATIENCE, "a verdict of safe", || self.witness_of_safety().ok_or_else(String::new))?;
            }
            Step::Switch(mode) => self.switch(mode)?,
            Step::Congest => {
                self.bed.set_congested(self.round.node(Role::Primary), true);
                retry(PATIENCE, "a bulk write", || self.ask(self.round.node(Role::Primary), "fill"))?;
            }
            Step::ExpectService => expect_service(&self.history, "service after a switch")?,
            Step::ExpectSilence => self.expect_silence()?,
            Step::ShutDown { order, gap_ms, last_to_return } => {
                let order = order.map(|role| self.round.node(role));
                self.shut_down(order, Duration::from_millis(gap_ms), self.round.node(last_to_return))?;
            }
            Step::Pin(role) => self.pin(self.round.node(role))?,
            Step::Rollback(role) => self.roll_back(self.round.node(role))?,
        }
        self.history.lock().violation.take().map_or(Ok(()), Err)
    }

    fn inject(&mut self, fault: Fault, node: u8) {
        self.round.has_had_fault = true;
        self.round.has_had_node_fault = true;
        self.bed.inject(fault, node);
    }

    fn break_vm(&mut self, request: &str) {
        self.round.has_had_fault = true;
        // The reply of a synchronous service may never leave.
        let _ = self.ask(self.round.node(Role::Primary), request);
    }

    fn ask(&self, node: u8, request: &str) -> Result<String, String> {
        let address = self.bed.cluster.address(node);
        self.bed.cluster.network().at(node, || ask(address, request)).map_err(|error| error.to_string())
    }

    fn command(&mut self, order: Order, node: u8, patience: Duration) -> Result<(), String> {
        let line = match order {
            Order::Move => format!("move {SERVICE} {}", name(self.target()?)),
            Order::BeginMove => return self.bed.begin_move(node, self.target()?),
            Order::Set(mode) => self.set_line(mode),
            Order::Pace { mode, interval_ms } => {
                self.has_periodic_snapshots = interval_ms < HOUR_MS;
                format!("{} --interval {interval_ms}ms", self.set_line(mode))
            }
            Order::Restart => format!("service restart {SERVICE} --yes"),
            Order::Update { revision } => {
                let is_undone = self.bed.update(node, revision, patience)?;
                return ensure(is_undone == (revision % 2 == 1), || {
                    format!("the update was undone: {is_undone}")
                });
            }
            Order::ChangeKey => format!("key change {SERVICE}"),
            Order::Archive => "archive run".to_owned(),
            Order::DrillArchive => {
                self.bed.snapctl(node, "archive run", patience)?;
                format!("drill {SERVICE} --archive")
            }
            Order::TakeOver => {
                // This is refused while there is a primary.
                let _ = self.bed.snapctl(node, &format!("service take-over {SERVICE} --yes"), patience);
                return Ok(());
            }
        };
        self.bed.snapctl(node, &line, patience)?;
        if let Some(mode) = self.mode {
            self.history.lock().enter(mode);
        }
        Ok(())
    }

    fn switch(&mut self, mode: Mode) -> Result<(), String> {
        let acknowledged = self.history.lock().acknowledged.clone();
        let line = self.set_line(mode);
        self.bed.snapctl(self.round.node(Role::Primary), &line, PATIENCE)?;
        let mut history = self.history.lock();
        history.promised.extend(acknowledged);
        history.enter(mode);
        Ok(())
    }

    fn set_memory(&self, size: &str) -> Result<(), String> {
        let line = format!("service set {SERVICE} --memory {size} --no-restart");
        self.bed.snapctl(self.bed.primary()?, &line, PATIENCE).map(drop)
    }

    fn pin(&mut self, node: u8) -> Result<(), String> {
        let contained = self.history.lock().acknowledged.clone();
        for attempt in 0..PIN_ATTEMPTS {
            let name = format!("pin-{}-{attempt}", self.pins.len());
            let pinned =
                self.bed.snapctl_with_warnings(node, &format!("pin {SERVICE}@latest --name {name}"))?;
            // A pin that warns may lack recent writes, so the operator makes another.
            if pinned["warnings"][0].is_null() && pinned["current"] != false {
                let history = self.history.lock();
                let may_have_cached = self.mode != Some(Mode::Disk);
                self.last_pin = Pin { name: name.clone(), contained, sent: history.sent, may_have_cached };
                self.pins.push(name);
                return Ok(());
            }
            self.bed.note(&format!("{name} has warned: {}", pinned["warnings"]));
            std::thread::sleep(PIN_PAUSE);
        }
        Err("every pin has had a warning".to_owned())
    }

    fn roll_back(&mut self, node: u8) -> Result<(), String> {
        if self.last_pin.may_have_cached && self.mode == Some(Mode::Disk) {
            // An odd number may be only in the pin's memory, which disk mode does not protect.
            self.last_pin.contained.retain(|number| number % 2 == 0);
        }
        retry(PATIENCE, "a write that the rollback can undo", || {
            let newest = self.history.lock().acknowledged.last().copied();
            ensure(newest > Some(self.last_pin.sent), || "no write follows the pin".to_owned())
        })?;
        self.history.lock().begin_rollback(&self.last_pin);
        let line = format!("rollback {SERVICE} --to {} --yes", self.last_pin.name);
        let result = if self.round.has_had_fault {
            // Without its standby, the primary may be the only node that stores the result.
            self.bed.snapctl_with_warnings(node, &format!("{line} --force"))?
        } else {
            self.bed.snapctl(node, &line, PATIENCE)?
        };
        self.history.lock().end_rollback();
        let pinned = result["pinned"].as_str().ok_or_else(|| format!("no pin in {result}"))?;
        self.pins.push(pinned.to_owned());
        self.undo_pin = Some(pinned.to_owned());
        Ok(())
    }

    /// Requires that every PC can read the undone writes from the rollback's own pin, which has their only copy.
    fn check_undo_pin(&self) -> Result<(), String> {
        let Some(pin) = &self.undo_pin else { return Ok(()) };
        let undone = self.history.lock().undone.clone();
        for pc in self.bed.pcs() {
            let image = self.bed.cluster.directory().join(format!("undone-{pc}.raw"));
            self.bed.snapctl(pc, &format!("export {SERVICE}@{pin} --to {}", image.display()), PATIENCE)?;
            let disk = std::fs::read(image).unwrap();
            // An odd number may be only in the pin's memory.
            let is_lost =
                |number: &&usize| (**number).is_multiple_of(2) && disk[fake_vm::offset_of(**number)] == 0;
            let lost: Vec<_> = undone.iter().filter(is_lost).collect();
            ensure(lost.is_empty(), || format!("{pin} on {} lacks the undone writes {lost:?}", name(pc)))?;
        }
        Ok(())
    }

    /// Waits until every PC has each pin and its snapshot.
    fn await_pins(&self) -> Result<(), String> {
        retry(PATIENCE, "all pins on every PC", || {
            for pc in self.bed.pcs() {
                let held = self.bed.get(pc, "/v1/pins")?;
                for wanted in &self.pins {
                    let is_wanted = |pin: &Value| pin["name"] == *wanted && pin["snapshot"].is_string();
                    let is_held = held.as_array().into_iter().flatten().any(is_wanted);
                    ensure(is_held, || format!("{} lacks {wanted}: {held}", name(pc)))?;
                }
            }
            Ok(())
        })
    }

    /// Chooses the target of a move.
    fn target(&self) -> Result<u8, String> {
        let primary =
            if self.round.has_had_fault { self.round.node(Role::Primary) } else { self.bed.primary()? };
        let pcs = self.bed.pcs();
        Ok(pcs[(usize::from(primary) + 1) % pcs.len()])
    }

    /// Returns the command that sets a mode, and stops expecting what that mode does not promise.
    fn set_line(&mut self, mode: Mode) -> String {
        if mode != Mode::Sync {
            self.history.lock().is_memory_safe = false;
        }
        if mode == Mode::Async {
            self.round.has_been_async = true;
            self.history.lock().sync_since = None;
        }
        self.mode = if self.round.has_had_fault { None } else { Some(mode) };
        let force = if self.round.has_had_fault { " --force" } else { "" };
        format!("service set {SERVICE} --durability {}{force}", mode_name(mode))
    }

    /// A PC that calls the service safe.
    fn witness_of_safety(&self) -> Option<u8> {
        let says_safe = |node: &u8| {
            self.bed.get(*node, "/v1/status").is_ok_and(|status| status["verdicts"][0]["safety"] == "safe")
        };
        self.bed.pcs().into_iter().find(says_safe)
    }

    fn test_verdict(&mut self, fault: Fault, victim: u8) -> Result<(), String> {
        if self.round.has_had_fault {
            std::thread::sleep(NOTICE);
        }
        let Some(witness) = self.witness_of_safety() else {
            self.bed.note("no node says safe");
            return Ok(());
        };
        // Killing a node that has a fault already would show nothing.
        let is_healthy = |node: &u8| self.bed.faults[usize::from(*node)].is_none();
        let Some(victim) = [victim].into_iter().chain(NODES).find(is_healthy) else { return Ok(()) };
        self.bed.note(&format!("{} says safe, so {} gets {fault:?}", name(witness), name(victim)));
        self.inject(fault, victim);
        if fault == Fault::Stop {
            self.bed.await_exit(victim)?;
        }
        expect_service(&self.history, "service after a verdict of safe")
    }

    fn expect_silence(&self) -> Result<(), String> {
        retry(PATIENCE, "the service to stop answering", || {
            let last = self.history.lock().served.into_iter().flatten().max();
            ensure(last.is_some_and(|sent| sent.elapsed() >= SILENCE), || "it still answers".to_owned())
        })
    }

    fn shut_down(&mut self, order: [u8; 3], gap: Duration, last_to_return: u8) -> Result<(), String> {
        let mut history = self.history.lock();
        let before = (history.sync_since, history.is_memory_safe);
        let acknowledged = history.acknowledged.clone();
        history.promised.extend(acknowledged);
        history.enter(Mode::Sync);
        drop(history);
        // The clients now write numbers that the guest only caches.
        for _ in 0..3 {
            expect_service(&self.history, "service before the shutdown")?;
        }
        for node in order {
            self.bed.inject(Fault::Stop, node);
            std::thread::sleep(gap);
        }
        order.into_iter().try_for_each(|node| self.bed.await_exit(node))?;
        let mut history = self.history.lock();
        (history.sync_since, history.is_memory_safe) = before;
        drop(history);
        NODES.into_iter().filter(|node| *node != last_to_return).for_each(|node| self.bed.repair(node));
        if self.round.has_been_async || self.bed.pcs().len() < NODES.len() {
            // These two may have to wait for the third.
            std::thread::sleep(HEAD_START);
            return Ok(());
        }
        expect_service(&self.history, "service on two of three PCs")
    }

    /// Repairs all faults, judges the round, and begins the next.
    fn settle(&mut self) -> Result<(), String> {
        self.bed.note("settling");
        NODES.into_iter().for_each(|node| self.bed.set_handicap(node, None));
        self.bed.set_congested(self.round.node(Role::Primary), false);
        NODES.into_iter().for_each(|node| self.bed.repair(node));
        self.await_service()?;
        if self.round.has_pending_hardware {
            retry(PATIENCE, "the former memory", || self.set_memory(MEMORY))?;
        }
        let acknowledged = self.history.lock().acknowledged.clone();
        let promised = self.history.lock().promised.clone();
        let primary = self.bed.primary()?;
        let present = retry(PATIENCE, "a read", || self.list(primary))?;
        let may_lose = self.round.has_had_fault && self.round.has_been_async;
        let lost: Vec<_> = if may_lose { &promised } else { &acknowledged }.difference(&present).collect();
        ensure(lost.is_empty(), || format!("acknowledged writes are lost: {lost:?}"))?;
        let returned: Vec<usize> = self.history.lock().undone.intersection(&present).copied().collect();
        ensure(returned.is_empty(), || format!("writes that were rolled back have returned: {returned:?}"))?;
        self.history
            .lock()
            .acknowledged
            .retain(|number| present.contains(number) || !acknowledged.contains(number));
        // A node that only loses its VM still has all snapshots, so the successor continues from the last.
        let mode = self.await_protection(may_lose && self.round.has_had_node_fault)?;
        ensure(*self.mode.get_or_insert(mode) == mode, || {
            format!("the mode is {mode:?}, against the order")
        })?;
        self.await_pins()?;
        let mut history = self.history.lock();
        let kept: Vec<usize> = history.acknowledged.intersection(&present).copied().collect();
        history.promised.extend(kept);
        history.enter(mode);
        history.violation.take().map_or(Ok(()), Err)?;
        drop(history);
        let primary = self.bed.primary()?;
        let standby = self.bed.pcs().into_iter().find(|pc| *pc != primary).unwrap();
        let nodes = [primary, standby, 3 - primary - standby];
        self.round = Round { has_been_async: mode == Mode::Async, nodes, ..Round::default() };
        self.bed.note(&format!("{} is the primary, in mode {mode:?}", name(primary)));
        Ok(())
    }

    /// Waits until every PC answers its client.
    fn await_service(&self) -> Result<(), String> {
        let since = Instant::now();
        retry(PATIENCE, "service on every PC", || {
            let primary = self.bed.primary()?;
            // A restart that a fault has interrupted may leave the service stopped.
            if self.round.has_had_fault && self.health(primary)?["power"] == "stopped" {
                self.bed.snapctl(primary, &format!("service start {SERVICE}"), SHORT_PATIENCE)?;
            }
            let served = self.history.lock().served;
            let silent = self.bed.pcs().into_iter().find(|pc| served[usize::from(*pc)] < Some(since));
            silent.map_or(Ok(()), |pc| Err(format!("no reply through {}", name(pc))))
        })
    }

    /// Waits until the PCs agree on the mode and can take over, and the present state is durable.
    fn await_protection(&self, may_conflict: bool) -> Result<Mode, String> {
        let mut awaited = None;
        retry(PATIENCE, "a protected service", || {
            let primary = self.bed.primary()?;
            let health = self.health(primary)?;
            if health["conflicts"] != Value::Array(Vec::new()) {
                ensure(may_conflict, || {
                    format!("a conflict although nothing was lost: {}", health["conflicts"])
                })?;
                let keep = health["running_snapshot"].as_str().unwrap_or_default();
                self.bed.snapctl(primary, &format!("resolve {SERVICE} --keep {keep}"), PATIENCE)?;
                return Err("a conflict has just been resolved".to_owned());
            }
            let seq = match awaited {
                Some(seq) => seq,
                None => *awaited.insert(self.present_snapshot(primary, &health)?),
            };
            ensure(health["durable_seq"].as_u64() >= Some(seq), || format!("snapshot {seq} is not durable"))?;
            let mut standbys = health["standbys"].as_array().into_iter().flatten();
            ensure(standbys.all(|it| it["obstacle"].is_null() && it["proof"]["passed"].is_string()), || {
                health["standbys"].to_string()
            })?;
            for pc in self.bed.pcs() {
                let other = self.health(pc)?;
                let agrees = other["durability"] == health["durability"] && other["leaving_sync"] != true;
                let agrees = agrees && other["disk_only"] == (health["durability"] == "disk");
                ensure(agrees, || format!("{} is changing its mode: {other}", name(pc)))?;
            }
            let mut modes = [Mode::Sync, Mode::Disk, Mode::Async].into_iter();
            Ok(modes.find(|mode| health["durability"] == mode_name(*mode)).unwrap())
        })
    }

    /// The number of a snapshot that has the present state, if necessary with its log.
    fn present_snapshot(&self, primary: u8, health: &Value) -> Result<u64, String> {
        let running = health["running_seq"].as_u64().ok_or("no snapshot")?;
        if self.has_periodic_snapshots {
            // The snapshot after the running one may have begun already.
            return Ok(running + 2);
        }
        if health["durability"] != "async" {
            return Ok(running);
        }
        let next = self.bed.post(primary, "/v1/save", &json!({ "service": SERVICE }), SHORT_PATIENCE)?;
        next["seq"].as_u64().ok_or_else(|| "the primary takes no snapshot".to_owned())
    }

    fn health(&self, node: u8) -> Result<Value, String> {
        Ok(self.bed.get(node, "/v1/status")?["services"][0].clone())
    }

    fn list(&self, node: u8) -> Result<BTreeSet<usize>, String> {
        let reply = self.ask(node, "list")?;
        let numbers = reply.strip_suffix("ok").ok_or(reply.as_str())?;
        Ok(numbers.split_whitespace().map(|number| number.parse().unwrap()).collect())
    }
}
