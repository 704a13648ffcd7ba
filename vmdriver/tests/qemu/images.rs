//! Unsafe disk images, and an image that is modified while in use.

use std::fs::File;
use std::process::Command;
use std::time::SystemTime;

use sustain_vmdriver::{Accel, ErrorKind, MachineSpec, SnapshotScope, VmDriver, VmState};

use crate::disk::{driver, spec_with_disk};
use crate::support::Regions;

/// Regression: the node opened the backing file, and its guest could read it.
#[test]
fn an_image_that_refers_to_a_host_file_is_not_booted() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = MachineSpec { accel: Accel::Tcg, ..spec_with_disk("backed", dir.path()) };
    let disk = spec.disk.as_mut().unwrap();
    let backed = dir.path().join("backed.qcow2");
    let made = Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"])
        .args([&disk.image, &backed])
        .status();
    assert!(made.expect("qemu-img is missing: run `make setup`").success());
    disk.image = backed;
    let error = driver().start(&spec, &dir.path().join("vm")).err().unwrap();
    let message = sustain_base::error_chain(&error);
    assert!(message.contains("a backing file"), "{message}");
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_modified_base_image_fails_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let spec = MachineSpec { accel: Accel::Tcg, ..spec_with_disk("changed", dir.path()) };
    let mut vm = driver().start(&spec, &dir.path().join("vm")).unwrap();
    vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap();
    File::open(dir.path().join("image")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let error = vm.snapshot(SnapshotScope::Whole, &mut Regions::default()).unwrap_err();
    let message = sustain_base::error_chain(&error);
    assert!(message.contains("was changed while the guest was using it"), "{message}");
    assert_eq!(vm.state(), VmState::Running);
}
