//! A guest whose agent runs no programs writes its cache back through a freeze.

use std::time::Duration;

use sustain_vmdriver::{GuestError, SnapshotScope, VmDriver};

use crate::agent::run;
use crate::disk::{blocks, driver, number_on_disk, restore, spec_with_disk};
use crate::stored::{type_line, wait_for_text};
use crate::support::{Regions, wait_for_agent, wait_for_boot};

/// Replaces the agent by one that runs no programs, and that announces each freeze three seconds ahead.
const RESTRICT: &str = "\
    printf '#!/bin/sh\\n[ $1 = thaw ] || { echo freeze-$((6 * 7)) >/dev/console; sleep 3; }\\n' >/hook; \
    chmod +x /hook; killall qemu-ga; sleep 1; \
    qemu-ga -d -t /tmp -f /tmp/restricted.pid -b guest-exec -F/hook; echo restricted-$((6 * 7))";

#[test]
#[ignore = "make test-vm runs it"]
fn a_freeze_reaches_the_disk_and_a_guest_that_is_saved_during_one_is_thawed() {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec_with_disk("freeze", dir.path());
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    wait_for_boot(&mut *vm);
    wait_for_agent(&mut *vm);
    type_line(&*vm, RESTRICT, "restricted-42");
    type_line(&*vm, r"printf '\52\0\0\0\0\0\0\0' >/data/instant; echo cached-$((6 * 7))", "cached-42");
    let agent = wait_for_agent(&mut *vm);
    assert!(matches!(run(&*agent, "sync"), Err(GuestError::Incapable { .. })));

    let mut during = Regions::default();
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| agent.flush());
        wait_for_text(&*vm.console().unwrap(), 0, "freeze-42");
        vm.snapshot(SnapshotScope::Whole, &mut during).unwrap();
        flush.join().unwrap().unwrap();
    });
    let mut cut = Regions::default();
    vm.cut(SnapshotScope::Whole, None, &mut cut).unwrap();
    assert_eq!(number_on_disk(&cut.0["disk0"], dir.path()), 42);
    type_line(&*vm, "touch /data/later && echo thawed-$((6 * 7))", "thawed-42");
    vm.stop().unwrap();

    let restored = restore(&spec, &during, &blocks(&during), &dir.path().join("vm"));
    // The restored agent completes the freeze first.
    std::thread::sleep(Duration::from_secs(6));
    type_line(&*restored, "touch /data/later && echo thawed-$((6 * 7))", "thawed-42");
}
