//! Stopping and starting a service of the command driver.

use std::fs;

use sustain_vmdriver::{Power, RestoreMode, SnapshotScope, Vm, VmDriver, VmState};

use crate::support::{Fixture, Regions, ask, is_running, spec};

fn saved(vm: &mut dyn Vm) -> Regions {
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
    regions
}

#[test]
fn a_stopped_service_keeps_its_last_write_and_is_restored_stopped() {
    let (fixture, spec) = (Fixture::new(), spec());
    let mut vm = fixture.driver().start(&spec, &fixture.path("first")).unwrap();
    let (counted, pid) = (ask(&*vm, "/count"), vm.pid());
    vm.request_shutdown().unwrap();
    assert_eq!((vm.power(), vm.state(), is_running(pid)), (Power::Off, VmState::Paused, false));

    let prepared = fixture.driver().prepare(&spec, &fixture.path("second"), RestoreMode::AsSaved).unwrap();
    saved(&mut *vm).restore(prepared.target());
    let mut vm = prepared.resume().unwrap();
    assert_eq!((vm.power(), vm.pid()), (Power::Off, 0));
    vm.power_on(&spec).unwrap();
    assert_eq!(ask(&*vm, "/peek"), counted);
    assert_eq!(saved(&mut *vm).0.keys().collect::<Vec<_>>(), ["state"]);
}

#[test]
fn failures_to_stop_or_start_lose_nothing() {
    let (fixture, spec) = (Fixture::new(), spec());
    let working = |verb: &str| fs::read_to_string(fixture.path("programs").join(verb)).unwrap();
    let (snapshot, start) = (working("snapshot"), working("start"));
    let mut vm = fixture.driver().start(&spec, &fixture.path("run")).unwrap();
    fixture.replace("snapshot", "kill -STOP \"$SUSTAIN_PID\"; exit 1");
    vm.power_off().unwrap_err();
    let counted = ask(&*vm, "/count");

    fixture.replace("snapshot", &snapshot);
    vm.power_off().unwrap();
    let stopped = saved(&mut *vm).0;
    fixture.replace("start", "rm -r \"$SUSTAIN_STATE\"/*; exit 1");
    vm.power_on(&spec).unwrap_err();
    assert_eq!((vm.power(), saved(&mut *vm).0), (Power::Off, stopped));
    fixture.replace("start", &start);
    vm.power_on(&spec).unwrap();
    assert_eq!(ask(&*vm, "/peek"), counted);

    // The damaged files must not become a snapshot.
    vm.power_off().unwrap();
    fixture.replace("restore", ": > \"$SUSTAIN_SNAPSHOT/state\"; exit 1");
    vm.power_on(&spec).unwrap_err();
    assert!(matches!(vm.state(), VmState::Exited(_)));
    vm.snapshot(SnapshotScope::Changes, &mut Regions::default()).unwrap_err();
}

/// Regression: the service inherited blocked signals, so `stop` had no effect and it was killed after a timeout.
#[test]
fn a_service_receives_the_signals_that_end_it() {
    let fixture = Fixture::new();
    let vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", vm.pid())).unwrap();
    let mask = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        u64::from_str_radix(line.trim(), 16).unwrap()
    };
    // HUP is signal 1, INT 2 and TERM 15.
    assert_eq!((mask("SigBlk:") | mask("SigIgn:")) & 0x4003, 0, "{status}");
}
