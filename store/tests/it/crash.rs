//! Injects a failure or a power cut at every disk call of a script. Acknowledged data must survive bit for bit,
//! everything else must leave no trace, and the store must keep working.
//!
//! A sample of the calls is tested by default, and a denser one by the `long_` variants. `SUSTAIN_CRASH_SEEDS=8`
//! tests every call with eight seeds. Each sweep has a stride for format 1 and one for format 2.

use sustain_store::StoreFormat;

use crate::simulated_disk::{Fault, Simulated};
use crate::world::{Step, World};

const ENOSPC: i32 = 28;
const EIO: i32 = 5;

/// Full and incremental pushes of three services; rebases of the newest and of an older snapshot, one with a
/// concurrent push; a restore from some of the packs; imports and the retirement after them; and a damaged pack.
fn script() -> Vec<Step> {
    vec![
        Step::Push(0, 0, 1),
        Step::PushChanges(0, 30, 2),
        Step::Push(1, 50, 3),
        Step::Push(0, 60, 0),
        Step::Mark(0, 0, 1),
        Step::OpenPartial,
        Step::Rebase(0, 1),
        Step::Abandon(0),
        Step::PushChanges(1, 70, 4),
        Step::Import(0),
        Step::RebaseAround(0, 0, 5),
        Step::Mark(0, 0, 2),
        Step::Reopen,
        Step::Receive(1, 1),
        Step::Repair(1),
        Step::Import(1),
        Step::Retire,
        Step::Restore(2, 0),
        Step::Rebase(1, 0),
        Step::Push(2, 20, 6),
        Step::PushChanges(0, 80, 7),
    ]
}

/// One run of the script with one fault. The seed determines all random choices.
#[derive(Debug, Clone, Copy)]
struct Run {
    format: StoreFormat,
    fault: Fault,
    nth: u64,
    seed: u64,
    /// Whether to crash again at each call of the recovery.
    recover: bool,
    /// Whether two processes take turns performing the steps.
    two: bool,
}

impl Run {
    /// Returns whether the script was long enough to trigger the fault.
    fn go(self, script: &[Step]) -> bool {
        let Self { format, fault, nth, seed, recover, two } = self;
        let disk = Simulated::default();
        disk.arm(nth, fault, seed);
        let mut world = World::new(disk.clone(), format);
        world.two = two;
        world.may_lose_marks = fault == Fault::ShortRead;
        let mut failed = false;
        for step in script {
            let context = format!("{self:?} {step:?}");
            let struck_before = disk.struck();
            let outcome = world.step(step);
            if disk.is_off() {
                break;
            }
            let Err(error) = outcome else { continue };
            assert!(disk.struck(), "{context}: failed without an injected fault: {error}");
            let may_fail =
                !struck_before || matches!(fault, Fault::Dead(_)) || fault == Fault::Full && !failed;
            assert!(may_fail, "{context}: failed after the fault ended: {error}");
            failed = true;
            world.check_open(&context);
            if fault == Fault::Full {
                disk.disarm();
            }
        }
        let struck = disk.struck();
        disk.disarm();
        // The seed decides between a power cut and a clean close.
        if fault == Fault::PowerCut || seed % 2 == 1 {
            disk.cut();
            world.close();
            disk.restart(seed + nth * 1_000);
        }
        if recover {
            self.recover(&disk);
        }
        let context = format!("{self:?}");
        world.check_reopened(&context);
        world.check_still_works(&context);
        struck
    }

    /// Cuts the power at the first call of an open, at the second call of the next open, and so on until one
    /// completes.
    fn recover(self, disk: &Simulated) {
        for call in 1.. {
            disk.arm(call, Fault::PowerCut, 0);
            let opened = crate::world::open_as(disk, self.format);
            if !disk.is_off() {
                assert!(opened.is_ok(), "{self:?}: {opened:?} at call {call} of the recovery");
                disk.disarm();
                return;
            }
            drop(opened);
            disk.restart(self.seed + call);
        }
    }
}

/// The number of seeds per call, if every call is to be tested.
fn seeds() -> Option<u64> {
    std::env::var("SUSTAIN_CRASH_SEEDS").ok().and_then(|text| text.parse().ok())
}

fn sweep(fault: Fault, strides: [u64; 2], recover: bool) {
    sweep_with(fault, strides, (recover, false));
}

fn sweep_with(fault: Fault, [stride_1, stride_2]: [u64; 2], manner: (bool, bool)) {
    sweep_format(StoreFormat::V1, fault, stride_1, manner);
    sweep_format(StoreFormat::V2, fault, stride_2, manner);
}

/// Runs the script with a fault at every `stride`th call with one seed, or at every call with all seeds.
fn sweep_format(format: StoreFormat, fault: Fault, stride: u64, (recover, two): (bool, bool)) {
    let (seeds_all, script) = (seeds(), script());
    let stride = if seeds_all.is_some() { 1 } else { stride };
    let mut last = 0;
    'calls: for nth in (1..).step_by(stride as usize) {
        for seed in 0..seeds_all.unwrap_or(1) {
            let seed = if seeds_all.is_some() { seed } else { nth / stride };
            if !(Run { format, fault, nth, seed, recover, two }).go(&script) {
                last = nth;
                break 'calls;
            }
        }
    }
    assert!(last > 200, "the script made only {last} calls");
}

#[test]
fn a_power_cut_at_any_call_loses_nothing_acknowledged() {
    sweep(Fault::PowerCut, [11, 11], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_power_cut_at_any_call_loses_nothing_acknowledged() {
    sweep(Fault::PowerCut, [5, 5], false);
}

#[test]
fn power_cuts_during_recovery_lose_nothing_acknowledged() {
    sweep(Fault::PowerCut, [123, 41], true);
}

#[test]
fn a_power_cut_loses_nothing_acknowledged_to_either_of_two_processes() {
    sweep_with(Fault::PowerCut, [129, 43], (false, true));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_power_cut_loses_nothing_acknowledged_to_either_of_two_processes() {
    sweep_with(Fault::PowerCut, [13, 13], (false, true));
}

#[test]
fn a_call_that_fails_once_fails_one_operation_of_one_of_two_processes() {
    sweep_with(Fault::Fail(EIO), [201, 67], (false, true));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_call_that_fails_once_fails_one_operation_of_one_of_two_processes() {
    sweep_with(Fault::Fail(EIO), [19, 19], (false, true));
}

#[test]
fn a_full_disk_at_any_call_loses_nothing_acknowledged() {
    sweep(Fault::Full, [177, 59], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_full_disk_at_any_call_loses_nothing_acknowledged() {
    sweep(Fault::Full, [17, 17], false);
}

#[test]
fn a_call_that_fails_once_fails_one_operation_and_no_other() {
    sweep(Fault::Fail(EIO), [111, 37], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_call_that_fails_once_fails_one_operation_and_no_other() {
    sweep(Fault::Fail(EIO), [11, 11], false);
}

#[test]
fn a_single_enospc_fails_one_operation_and_no_other() {
    sweep(Fault::Fail(ENOSPC), [249, 83], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_single_enospc_fails_one_operation_and_no_other() {
    sweep(Fault::Fail(ENOSPC), [29, 29], false);
}

#[test]
fn a_permanently_failing_disk_keeps_its_data() {
    sweep(Fault::Dead(EIO), [237, 79], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_permanently_failing_disk_keeps_its_data() {
    sweep(Fault::Dead(EIO), [31, 31], false);
}

#[test]
fn a_read_that_fails_once_fails_one_operation_and_no_other() {
    sweep(Fault::FailToRead(EIO), [267, 89], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_read_that_fails_once_fails_one_operation_and_no_other() {
    sweep(Fault::FailToRead(EIO), [37, 37], false);
}

#[test]
fn a_short_read_loses_nothing_acknowledged() {
    sweep(Fault::ShortRead, [291, 97], false);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_short_read_loses_nothing_acknowledged() {
    sweep(Fault::ShortRead, [41, 41], false);
}

/// Regression test: the parent directory was synced only by the open that created the store. If that sync failed, the
/// next open found the directory, and a power cut lost everything stored since.
#[test]
fn the_next_open_retries_a_failed_sync_of_a_new_stores_directory() {
    let run =
        Run { format: StoreFormat::V2, fault: Fault::Fail(EIO), nth: 2, seed: 3, recover: false, two: false };
    assert!(run.go(&script()));
}

/// Regression test: the subdirectories were not synced before other files were created, and a power cut left only one
/// of those files.
#[test]
fn a_new_store_is_recognised_after_any_power_cut() {
    cut_power_in_a_new_store(if seeds().is_some() { 8 } else { 1 });
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_new_store_is_recognised_after_any_power_cut() {
    cut_power_in_a_new_store(8);
}

fn either(number: u64) -> StoreFormat {
    if number.is_multiple_of(2) { StoreFormat::V2 } else { StoreFormat::V1 }
}

fn cut_power_in_a_new_store(seeds_per_call: u64) {
    for nth in 1..60 {
        for seed in (nth..nth + seeds_per_call).map(|seed| seed % 8) {
            let format = either(nth / 2 + seed / 4);
            let run = Run { format, fault: Fault::PowerCut, nth, seed, recover: false, two: false };
            assert!(run.go(&script()[..1]) || nth > 20, "the script must reach the faulty call");
        }
    }
}

/// Regression test: after one short read of a manifest during open, the next retirement removed its packs.
#[test]
fn a_manifest_that_could_not_be_read_once_keeps_its_packs() {
    read_short_while_opening(StoreFormat::V2);
}

fn read_short_while_opening(format: StoreFormat) {
    let script = script();
    let reopened = 1 + script.iter().position(|step| matches!(step, Step::Reopen)).unwrap();
    let reads = |steps: &[Step]| {
        let disk = Simulated::default();
        let mut world = World::new(disk.clone(), format);
        steps.iter().for_each(|step| world.step(step).unwrap());
        disk.reads()
    };
    let retired = 1 + script.iter().position(|step| matches!(step, Step::Retire)).unwrap();
    for nth in reads(&script[..reopened - 1]) + 1..=reads(&script[..reopened]) {
        let run = Run { format, fault: Fault::ShortRead, nth, seed: nth, recover: false, two: false };
        assert!(run.go(&script[..retired]), "the script must reach the faulty read");
    }
}

/// Regression test: after a failed write, the journal was reopened and contained an unacknowledged rebase. The next
/// open then removed the base of all later pushes, and snapshots dropped by the next rebase came back. A later sync
/// was also assumed to have saved what a failed sync had lost.
#[test]
fn later_commits_do_not_depend_on_the_outcome_of_a_failed_one() {
    fail_each_call_and_continue(StoreFormat::V2);
}

fn fail_each_call_and_continue(format: StoreFormat) {
    let script = [
        Step::Push(0, 0, 1),
        Step::Push(0, 50, 2),
        Step::Mark(0, 0, 1),
        Step::Rebase(0, 0),
        Step::Push(0, 20, 3),
        Step::Rebase(0, 0),
    ];
    // The seed decides whether the power is cut afterwards.
    let mut runs = (1..).map(|nth| Run {
        format,
        fault: Fault::Fail(EIO),
        nth,
        seed: nth / 2,
        recover: false,
        two: false,
    });
    let calls = runs.by_ref().take_while(|run| run.go(&script)).count();
    assert!(calls > 50, "{calls}");
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_format_1_survives_short_reads_while_opening_and_failed_commits() {
    read_short_while_opening(StoreFormat::V1);
    fail_each_call_and_continue(StoreFormat::V1);
}
