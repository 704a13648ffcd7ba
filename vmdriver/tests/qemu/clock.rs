//! Clock correction in the small guest, which has no perl and so uses the fallback methods.

use std::time::Duration;

use sustain_vmdriver::{QemuDriver, RestoreMode, SnapshotScope, VmDriver};

use crate::agent::run;
use crate::clock_client::{ClockClient, TOLERANCE_MS, host_ms, pause, wait_for};
use crate::support::{Regions, ask, spec, wait_for_agent, wait_for_boot};

#[test]
fn the_clock_is_corrected_and_its_earlier_lag_survives_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (driver, spec) = (QemuDriver::new(), spec("clock"));
    let mut vm = driver.start(&spec, &dir.path().join("first")).unwrap();
    assert_eq!(vm.clock_warning(), None, "a booting guest has no agent yet");
    wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);

    // A write with a clock that is ten minutes behind. With an hwclock, the agent accepts guest-set-time.
    let fork_ms = host_ms().unsigned_abs();
    let script = "mkdir -p /sbin; ln -s /bin/busybox /sbin/hwclock; date -s @$(($(date +%s) - 600)) +%s000";
    let written_ms: u64 = run(&*agent, script).unwrap().1.trim().parse().unwrap();
    // On an overloaded machine the fallbacks can step back slightly. The mail guest's test allows no such step.
    let mut client = ClockClient::new(TOLERANCE_MS);
    client.wait_for_correction(&mut *vm, "a lag of ten minutes");

    let script = "rm /sbin/hwclock; wget -qO- http://127.0.0.1:8080/count; sleep 600";
    let program = std::thread::spawn(move || run(&*agent, script));
    wait_for(&mut *vm, "the program", |vm| (ask(vm, "/peek").count == 1).then_some(()));
    pause(&mut *vm, Duration::from_millis(700));
    client.wait_for_correction(&mut *vm, "a pause while a program runs");
    assert!(!program.is_finished());

    let (mut regions, saved_ms) = (Regions::default(), host_ms().unsigned_abs());
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();
    program.join().unwrap().unwrap_err();
    std::thread::sleep(Duration::from_millis(500));
    let prepared = driver.prepare(&spec, &dir.path().join("second"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    let mut vm = prepared.resume().unwrap();
    client.wait_for_correction(&mut *vm, "a restore");
    let since_ms = vm.guest_time_ms(fork_ms).unwrap();
    assert!((written_ms - 30_000..=written_ms).contains(&since_ms), "{since_ms} for a write at {written_ms}");
    assert!(vm.guest_time_ms(saved_ms).unwrap().abs_diff(saved_ms) < 10_000);
    assert_eq!(vm.clock_warning(), None);

    let agent = wait_for_agent(&mut *vm);
    let program = std::thread::spawn(move || run(&*agent, "kill -9 $PPID"));
    let warning = wait_for(&mut *vm, "a warning", |vm| vm.clock_warning());
    assert!(warning.contains("no guest agent"), "{warning}");
    vm.stop().unwrap();
    program.join().unwrap().unwrap_err();
}
