//! The order of each command's steps.

use sustain_proto::{NodeId, Term};

use super::*;

const TO: Held = Held { term: Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 }, seq: 4 };

fn agreed() -> Facts {
    Facts { peers_agree: true, can_be_durable: true, ..Facts::default() }
}

/// Runs a command with constant facts until it ends or the time is up. Every step succeeds at once.
fn run(operation: &mut Operation, times_ms: std::ops::Range<u64>, facts: &Facts) -> Vec<Next> {
    let mut all = Vec::new();
    for now_ms in times_ms.step_by(100) {
        all.extend(operation.next(now_ms, facts));
        match all.last() {
            Some(Next::Done(_)) => break,
            _ if operation.is_waiting => operation.stepped(now_ms, Ok(())),
            _ => {}
        }
    }
    all
}

#[test]
fn a_guest_that_ignores_the_request_is_asked_again_and_never_cut_off() {
    let mut stop = Operation::new(Goal::Stop(Shutdown::Clean { timeout_ms: 7_000 }), 0);
    let mut expected = vec![Next::Do(Step::RequestShutdown); 3];
    expected.push(Next::Done(Err(Setback::StillRunning { timeout_ms: 7_000 })));
    assert_eq!(run(&mut stop, 0..60_000, &agreed()), expected);
}

#[test]
fn a_stop_returns_only_when_it_is_durable_and_the_standbys_know() {
    let mut stop = Operation::new(Goal::Stop(Shutdown::Force), 0);
    assert_eq!(run(&mut stop, 0..200, &agreed()), [Next::Do(Step::PowerOff)]);
    let saved = Facts { is_off: true, is_saved: true, ..agreed() };
    assert_eq!(run(&mut stop, 200..60_000, &saved), []);
    let durable = Facts { is_durable: true, ..saved };
    assert_eq!(run(&mut stop, 60_000..61_000, &Facts { peers_agree: false, ..durable.clone() }), []);
    assert_eq!(stop.power(), None);
    assert_eq!(run(&mut stop, 61_000..61_100, &durable), [Next::Done(Ok(true))]);
}

#[test]
fn a_command_does_not_wait_for_peers_that_do_not_exist() {
    let facts = Facts { is_saved: true, can_be_durable: false, ..agreed() };
    let steps = run(&mut Operation::new(Goal::Start, 0), 0..2_000, &facts);
    assert_eq!(steps, [Next::Do(Step::PowerOn(BootHardware::Configured)), Next::Done(Ok(false))]);
}

#[test]
fn a_rollback_restores_only_once_the_state_that_it_leaves_is_pinned() {
    let goal = |force| Goal::RollBack { to: TO, force, cold_boot: false };
    let (freeze, restore) =
        (Next::Do(Step::Freeze { to: TO }), Next::Do(Step::Restore { to: TO, cold_boot: false }));
    let refused = [freeze.clone(), Next::Do(Step::Thaw), Next::Done(Err(Setback::NotPinned))];
    let only_here = Facts { is_pinned_here: true, ..agreed() };
    assert_eq!(run(&mut Operation::new(goal(false), 0), 0..99_000, &only_here), refused);
    assert_eq!(run(&mut Operation::new(goal(true), 0), 0..99_000, &agreed()), refused);
    let proceeds = [freeze, restore];
    assert_eq!(run(&mut Operation::new(goal(true), 0), 0..9_000, &only_here), proceeds);
    let pinned = Facts { is_pinned_elsewhere: true, ..only_here };
    assert_eq!(run(&mut Operation::new(goal(false), 0), 0..300, &pinned), proceeds);
}

#[test]
fn a_boot_that_never_passes_its_probe_is_powered_off() {
    let mut start = Operation::new(Goal::Start, 0);
    assert_eq!(start.unhealthy(0, "refused".to_owned(), Some(Step::PowerOff)), None);
    run(&mut start, 0..500, &agreed());
    assert_eq!(
        start.unhealthy(500, "refused".to_owned(), Some(Step::PowerOff)),
        Some(Next::Do(Step::PowerOff))
    );
    start.stepped(600, Ok(()));
    assert_eq!(start.next(700, &agreed()), Some(Next::Done(Err(Setback::Failed("refused".to_owned())))));
}

const UPDATE: Update =
    Update { revision: 7, timeout_ms: 60_000, may_download: false, skips_probe: false, has_shares: false };

/// An update whose program has just been started.
fn applying() -> Operation {
    let mut update = Operation::new(Goal::Update(UPDATE), 0);
    let durable = Facts { is_saved: true, is_durable: true, ..agreed() };
    assert_eq!(run(&mut update, 0..99_000, &agreed()), [Next::Do(Step::Snapshot)]);
    assert!(!update.holds_clients(), "the old version serves while its new images are replicated");
    assert_eq!(run(&mut update, 99_000..99_200, &durable), [Next::Do(Step::Pin(Occasion::Update))]);
    assert_eq!(run(&mut update, 99_200..110_000, &agreed()), [], "a successor would lack the pinned state");
    assert_eq!(run(&mut update, 110_000..110_100, &durable), [Next::Do(Step::BeginTrial)]);
    assert_eq!(update.next(110_100, &durable), Some(Next::Apply(UPDATE)));
    assert!(update.holds_clients());
    update
}

#[test]
fn an_update_is_committed_only_if_its_program_succeeds() {
    let durable = Facts { is_saved: true, is_durable: true, ..agreed() };
    let mut good = applying();
    good.stepped(111_000, Ok(()));
    assert_eq!(run(&mut good, 111_000..112_000, &durable), [Next::Do(Step::Commit), Next::Done(Ok(true))]);
    let mut bad = applying();
    bad.stepped(111_000, Err("unhealthy".to_owned()));
    let undone = Next::Done(Err(Setback::Undone("unhealthy".to_owned())));
    assert_eq!(run(&mut bad, 111_000..112_000, &durable), [Next::Do(Step::Undo), undone]);
}

#[test]
fn a_reboot_waits_for_a_shutdown_that_makes_progress_but_not_for_ever() {
    for (writing_seconds, cut_second) in [(0, 15), (200, 300), (u64::MAX, 600)] {
        let mut reboot = Operation::new(Goal::Reboot(Shutdown::Clean { timeout_ms: 15_000 }), 0);
        let is_cut = |second: &u64| {
            let now_ms = second * 1_000;
            reboot.disk_written(now_ms, writing_seconds.min(*second));
            run(&mut reboot, now_ms..now_ms + 1_000, &agreed()).contains(&Next::Do(Step::PowerOff))
        };
        assert_eq!((0..999).find(is_cut), Some(cut_second));
    }
}

#[test]
fn a_late_answer_calls_a_reboot_off() {
    let mut reboot = Operation::new(Goal::Reboot(Shutdown::Clean { timeout_ms: 15_000 }), 0);
    reboot.client_answered(0);
    assert!(matches!(run(&mut reboot, 0..60_000, &agreed())[..], [Next::Done(Err(_))]));
}

#[test]
fn a_reboot_pins_first_and_cuts_the_power_of_a_guest_that_does_not_shut_down() {
    let mut reboot = Operation::new(Goal::Reboot(Shutdown::Clean { timeout_ms: 2_000 }), 0);
    let steps = run(&mut reboot, 0..3_000, &agreed());
    let expected = [Step::Pin(Occasion::Reboot), Step::Thaw, Step::RequestShutdown, Step::PowerOff];
    assert_eq!(steps[..4], expected.map(Next::Do));
    assert!(reboot.holds_clients(), "the pin must have all that clients were told");
    let off = Facts { is_off: true, ..agreed() };
    assert_eq!(reboot.next(3_000, &off), Some(Next::Do(Step::PowerOn(BootHardware::Former))));
}
