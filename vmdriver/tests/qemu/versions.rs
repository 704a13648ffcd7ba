//! Moves a guest between two QEMU versions and back, with its memory, disk, agent, channel, random number device and
//! firmware. `SUSTAIN_QEMU_OTHER` names the second QEMU; see `make test-qemu-versions`.

use std::env;
use std::fmt::{Debug, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_testkit::host::{Need, lacks};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::agent::{run, wait_for_wake};
use crate::disk::{blocks, driver, instants, restore, spec_with_disk, wait_for_writes};
use crate::support::{Regions, ask, reboot, wait_for_agent, wait_for_boot};
use sustain_vmdriver::{MachineSpec, SnapshotScope, VmDriver, VmState};

#[test]
#[ignore = "needs a second QEMU; make test-qemu-versions runs it"]
fn a_guest_moves_between_qemu_versions_and_back() {
    if lacks(Need::SecondQemu) {
        return;
    }
    let other = PathBuf::from(env::var_os("SUSTAIN_QEMU_OTHER").unwrap());
    let dir = tempfile::tempdir().unwrap();
    let mut one = spec_with_disk("versions", dir.path());
    // The versions describe a package with several CPUs differently.
    one.cpus = 2;
    let mut two = one.clone();
    two.qemu = Some(other);
    let version = |spec: &MachineSpec| {
        let report = driver().check(spec).unwrap();
        println!("{} at {}: {:?}", report.qemu_version, report.qemu.display(), report.tracking);
        report.qemu_version
    };
    assert_ne!(version(&one), version(&two), "the two QEMU versions must differ");
    move_and_return(&one, &two, dir.path());
    move_and_return(&two, &one, dir.path());
}

/// Restores three times: in the other version, in the original one, and in the original one again.
fn move_and_return(original: &MachineSpec, other: &MachineSpec, dir: &Path) {
    let run_dir = dir.join("vm");
    let mut vm = driver().start(original, &run_dir).unwrap();
    let booted = wait_for_boot(&mut *vm);
    wait_for_agent(&mut *vm);
    assert_eq!(instants(&*vm, "?run=1").unwrap().errors, 0);
    let mut expected = 0;
    for (spec, warnings_expected) in [(other, 1), (original, 1), (original, 0)] {
        expected += 1;
        assert_eq!(ask(&mut *vm, "/count").count, expected);
        let before = wait_for_writes(&mut *vm, 10);
        let mut regions = Regions::default();
        vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
        vm.stop().unwrap();

        let warnings = Warnings::default();
        vm = tracing::subscriber::with_default(warnings.clone(), || {
            restore(spec, &regions, &blocks(&regions), &run_dir)
        });
        let warnings = warnings.0.lock().clone();
        assert_eq!(warnings.len(), warnings_expected, "{warnings:?}");
        assert!(warnings.iter().all(|text| text.contains("a different QEMU version")), "{warnings:?}");
        let now = ask(&mut *vm, "/peek");
        assert_eq!((now.count, &now.boot_id), (expected, &booted.boot_id));
        assert!(wait_for_writes(&mut *vm, 10).memory > before.memory);
        let wake = wait_for_wake(&mut *vm);
        for step in [&wake.network, &wake.entropy, &wake.clock, &wake.host_name] {
            assert!(step.is_done(), "{wake:?}");
        }
        assert!(vm.take_channel().is_some());
        let agent = wait_for_agent(&mut *vm);
        let (exit, text) = run(&*agent, "head -c 64 /dev/hwrng | wc -c").unwrap();
        assert_eq!((exit.code, text.trim()), (Some(0), "64"), "the guest's random number device");
        assert_eq!(vm.state(), VmState::Running);
    }
    // A reboot uses the firmware of the current QEMU, not of the one that the guest booted in.
    reboot(&mut *vm, &booted.boot_id);
    vm.stop().unwrap();
}

/// Collects logged warnings.
#[derive(Debug, Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, "{field}={value:?} ").unwrap();
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text(String::new());
        event.record(&mut text);
        self.0.lock().push(text.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
