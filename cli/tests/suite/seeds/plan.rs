//! What a seed decides: the cluster, the service's settings, and the rounds of faults and commands.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::fake_vm::Handicap;

const THIRDS: [Third; 3] = [Third::Pc, Third::Witness, Third::StorageOnly];
const MODES: [Mode; 3] = [Mode::Sync, Mode::Disk, Mode::Async];
const ROLES: [Role; 3] = [Role::Primary, Role::Standby, Role::Other];

/// An interval at which only commands cause snapshots.
pub(super) const HOUR_MS: u64 = 3_600_000;

/// The role of the third node. The other two are PCs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Third {
    Pc,
    Witness,
    StorageOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Sync,
    Disk,
    Async,
}

/// How the cluster comes about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// All nodes run before the service is created.
    Complete,
    /// The service is created on one node without naming a mode. That node restarts, and then the others join.
    Grown,
}

/// A node, by its role at the beginning of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    /// A PC that is not the primary.
    Standby,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// The node shuts down cleanly.
    Stop,
    /// The node is killed, and loses what it has not synced.
    PowerCut,
    Isolate,
    Deaf,
    Mute,
    FullDisk,
    FailedDisk,
    HungDisk,
}

const FAULTS: [Fault; 10] = {
    use Fault::*;
    [Kill, Freeze, Stop, PowerCut, Isolate, Deaf, Mute, FullDisk, FailedDisk, HungDisk]
};

/// An operator's command. None of them accepts a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Moves the service to a PC that is not its primary.
    Move,
    /// Like `Move`, but the operator interrupts the command as soon as that PC runs the service.
    BeginMove,
    Set(Mode),
    /// Like `Set`, with a new interval of snapshots.
    Pace {
        mode: Mode,
        interval_ms: u64,
    },
    Restart,
    /// Updates the application. An odd revision fails, and the number is also the time that it takes.
    Update {
        revision: u64,
    },
    ChangeKey,
    Archive,
    DrillArchive,
    TakeOver,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Inject(Fault, Role),
    Repair(Role),
    CrashVm,
    /// The guest answers nobody on its present host, which only the probe can notice.
    HangVm,
    Command(Order, Role),
    Wait {
        ms: u64,
    },
    /// If a node calls the service safe, this node gets the fault at once. The others must then serve.
    TestVerdict(Fault, Role),
    /// The hosts of these PCs lack something until the round ends.
    Handicap(Handicap, &'static [Role]),
    /// Configures a memory with which the guest would never come up, without a restart. No node may stop calling the
    /// service safe for that reason.
    PendHardware,
    /// Changes to a mode with a log. This must succeed, and its promise then covers all writes so far.
    Switch(Mode),
    /// The primary's uplink is slow until the round ends, and the guest changes as much as that carries in a second.
    Congest,
    /// A client must be answered although the faults last.
    ExpectService,
    /// No snapshot can be stored, so the service must stop answering.
    ExpectSilence,
    /// All nodes shut down, with a gap between their signals. Two of them return, and some seconds later the third.
    /// Nothing may be lost, including what the guest has only cached. No fault may precede this step in its round.
    ShutDown {
        order: [Role; 3],
        gap_ms: u64,
        last_to_return: Role,
    },
    /// Pins the present state. No fault may precede this step in its round.
    Pin(Role),
    /// Returns the service to the last pin. This must succeed, with `--force` if a node is down.
    Rollback(Role),
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) origin: Origin,
    pub(super) third: Third,
    pub(super) mode: Mode,
    pub(super) interval_ms: u64,
    pub(super) rebase_after: u32,
    /// The longest delay of a change to a disk.
    pub(super) disk_delay_ms: u64,
    /// After each round, all faults are repaired and the clients' history is judged.
    pub(super) rounds: Vec<Vec<Step>>,
}

impl Plan {
    /// A plan of one round.
    pub(super) fn of(third: Third, mode: Mode, round: Vec<Step>) -> Self {
        let origin = Origin::Complete;
        Self {
            origin,
            third,
            mode,
            interval_ms: 500,
            rebase_after: 4,
            disk_delay_ms: 30,
            rounds: vec![round],
        }
    }

    /// Any nine successive seeds have every combination of a mode and a third node. `random` decides the rest.
    pub(super) fn draw(seed: u64, random: &mut StdRng) -> Self {
        let mut rounds = vec![round(random), round(random), rollback_round(random)];
        rounds.shuffle(random);
        let mode = MODES[(seed / 3 % 3) as usize];
        let is_grown = mode == Mode::Sync && random.random();
        Self {
            origin: if is_grown { Origin::Grown } else { Origin::Complete },
            third: THIRDS[(seed % 3) as usize],
            mode,
            interval_ms: pick(random, &[250, 500, 2_000, 2_000, HOUR_MS]),
            rebase_after: pick(random, &[1, 1, 2, 4]),
            disk_delay_ms: pick(random, &[0, 30, 150, 300]),
            rounds,
        }
    }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}

fn role(random: &mut StdRng) -> Role {
    pick(random, &[Role::Primary, Role::Primary, Role::Standby, Role::Other])
}

fn fault(random: &mut StdRng, role: Role) -> Step {
    Step::Inject(pick(random, &FAULTS), role)
}

fn wait(random: &mut StdRng) -> Step {
    let most_ms = pick(random, &[100, 1_000, 4_000]);
    Step::Wait { ms: random.random_range(0..most_ms) }
}

fn pause(random: &mut StdRng) -> Step {
    Step::Wait { ms: random.random_range(0..300) }
}

fn command(random: &mut StdRng) -> Step {
    use Order::*;
    let update = Update { revision: random.random_range(0..600) };
    let orders = [
        Move,
        Move,
        Move,
        Set(Mode::Sync),
        Set(Mode::Disk),
        Set(Mode::Async),
        Restart,
        update,
        ChangeKey,
        Archive,
        DrillArchive,
        TakeOver,
    ];
    Step::Command(pick(random, &orders), pick(random, &[Role::Primary, Role::Standby]))
}

/// A rollback to a new pin, or to the one from before the first round, and then a fault that must not undo it.
fn rollback_round(random: &mut StdRng) -> Vec<Step> {
    let pc = pick(random, &[Role::Primary, Role::Standby]);
    let mut steps = Vec::new();
    if random.random() {
        steps.push(Step::Pin(pc));
    }
    // The clients write meanwhile, so that the rollback has something to undo.
    steps.push(Step::Wait { ms: 1_000 });
    if random.random_ratio(1, 3) {
        // The node that misses the rollback returns with the state from before it.
        steps.extend([Step::Inject(Fault::Kill, Role::Standby), Step::Rollback(Role::Primary)]);
    } else {
        steps.extend([Step::Rollback(pc), pause(random), fault(random, Role::Primary)]);
    }
    steps.push(wait(random));
    steps
}

/// Both nodes that are not the primary.
pub(super) const STANDBYS: &[Role] = &[Role::Standby, Role::Other];

/// A failover while a smaller memory is pending. With `are_small`, the standbys have room for that alone.
pub(super) fn pending_hardware(are_small: bool) -> Vec<Step> {
    let mut steps = vec![Step::PendHardware, Step::TestVerdict(Fault::Kill, Role::Primary)];
    if are_small {
        steps.insert(1, Step::Handicap(Handicap::SmallMemory, STANDBYS));
    }
    steps
}

/// The primary goes while these standbys cannot resume its memory.
pub(super) fn old_standbys(mode: Mode, roles: &'static [Role], fault: Fault) -> Vec<Step> {
    vec![Step::Switch(mode), Step::Handicap(Handicap::OldCpu, roles), Step::TestVerdict(fault, Role::Primary)]
}

/// The primary is killed as soon as a switch has returned, before which no snapshot had the latest writes.
pub(super) fn kill_after_switch(mode: Mode) -> Vec<Step> {
    vec![
        Step::Command(Order::Pace { mode: Mode::Async, interval_ms: HOUR_MS }, Role::Primary),
        Step::Wait { ms: 2_000 },
        Step::Congest,
        Step::Switch(mode),
        Step::Inject(Fault::Kill, Role::Primary),
        Step::ExpectService,
    ]
}

/// A PC is away for a whole period with a log, and returns after the primary has gone.
pub(super) fn missed_log(mode: Mode) -> Vec<Step> {
    vec![
        Step::Command(Order::Set(Mode::Async), Role::Primary),
        Step::Wait { ms: 2_000 },
        Step::Inject(Fault::Kill, Role::Standby),
        Step::Switch(mode),
        Step::Wait { ms: 2_000 },
        Step::Command(Order::Set(Mode::Async), Role::Primary),
        Step::Inject(Fault::Kill, Role::Primary),
        Step::Repair(Role::Standby),
        Step::Wait { ms: 8_000 },
    ]
}

/// A UPS ends the nodes at once or one after another. With a long gap, each has gone before the next is told.
fn shutdown(random: &mut StdRng) -> Step {
    let mut order = ROLES;
    order.shuffle(random);
    Step::ShutDown { order, gap_ms: pick(random, &[0, 0, 100, 3_000]), last_to_return: role(random) }
}

/// The primary shuts down last, and returns last.
pub(super) fn primary_last(gap_ms: u64) -> Vec<Step> {
    let order = [Role::Standby, Role::Other, Role::Primary];
    vec![Step::ShutDown { order, gap_ms, last_to_return: Role::Primary }]
}

/// The primary's disk fills up while no other node could take the service.
pub(super) fn full_disk_alone() -> Vec<Step> {
    vec![
        Step::Inject(Fault::Kill, Role::Standby),
        Step::Inject(Fault::Kill, Role::Other),
        Step::Wait { ms: 6_000 },
        Step::Inject(Fault::FullDisk, Role::Primary),
        Step::ExpectSilence,
    ]
}

fn round(random: &mut StdRng) -> Vec<Step> {
    let mut steps = Vec::new();
    match random.random_range(0..23) {
        // Commands without any fault must succeed, also when one follows another at once.
        0..2 => {
            let order = pick(random, &[Order::Move, Order::BeginMove]);
            for _ in 0..8 {
                steps.extend([Step::Command(order, Role::Standby), pause(random)]);
            }
        }
        2 => {
            for mode in [Mode::Sync, Mode::Async, Mode::Disk, Mode::Sync, Mode::Disk, Mode::Async, Mode::Sync]
            {
                let interval_ms = pick(random, &[250, HOUR_MS]);
                steps.extend([Step::Command(Order::Pace { mode, interval_ms }, Role::Primary), wait(random)]);
            }
        }
        3 => steps.extend([pick(random, &[Step::CrashVm, Step::HangVm]), wait(random)]),
        4..6 => {
            for _ in 0..5 {
                steps.extend([command(random), wait(random)]);
            }
        }
        // The only PC that runs has missed writes, and its operator tries to get the service back.
        6 => {
            steps.extend([Step::Inject(Fault::Kill, Role::Standby), Step::Wait { ms: 2_000 }]);
            if random.random() {
                steps.push(Step::Inject(Fault::Kill, Role::Other));
            }
            steps.extend([Step::Inject(Fault::Kill, Role::Primary), Step::Repair(Role::Standby)]);
            for order in [Order::Set(Mode::Async), Order::TakeOver] {
                let ms = random.random_range(500..2_000);
                steps.extend([Step::Wait { ms }, Step::Command(order, Role::Standby)]);
            }
            steps.push(wait(random));
        }
        7 => {
            let sick = role(random);
            if random.random() {
                steps.push(fault(random, sick));
            }
            steps.push(Step::TestVerdict(Fault::Kill, role(random)));
        }
        13 => steps = pending_hardware(random.random()),
        14..17 => {
            let mode = pick(random, &[Mode::Sync, Mode::Disk, Mode::Disk]);
            let roles = pick(random, &[STANDBYS, STANDBYS, &[Role::Standby]]);
            steps = old_standbys(mode, roles, pick(random, &[Fault::Kill, Fault::Stop, Fault::Stop]));
        }
        17 => steps = kill_after_switch(pick(random, &[Mode::Sync, Mode::Disk])),
        18 => steps = missed_log(pick(random, &[Mode::Sync, Mode::Disk])),
        19.. => steps.push(shutdown(random)),
        _ => {
            for _ in 0..random.random_range(2..5) {
                let role = role(random);
                let step = match random.random_range(0..10) {
                    0..4 => fault(random, role),
                    4 => Step::CrashVm,
                    5 => Step::Repair(role),
                    _ => command(random),
                };
                steps.extend([step, wait(random)]);
            }
        }
    }
    steps
}
