//! A snapshot of an incompatible machine is rejected before QEMU loads any of it.

use std::path::Path;

use crate::support::{Regions, emulated_spec};
use sustain_vmdriver::{
    ErrorKind, MachineSpec, QemuDriver, RestoreMode, SnapshotScope, StartError, Vm, VmDriver, VmState,
};

/// A snapshot of a VM that has just started booting.
fn saved(dir: &Path) -> Regions {
    let mut vm = QemuDriver::new().start(&emulated_spec("machine"), &dir.join("saved")).unwrap();
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();
    regions
}

fn restore(dir: &Path, spec: &MachineSpec, regions: &Regions) -> Result<Box<dyn Vm>, StartError> {
    let prepared = QemuDriver::new().prepare(spec, &dir.join("restored"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    prepared.resume()
}

fn assert_refused(result: Result<Box<dyn Vm>, StartError>, expected: &str) {
    let error = result.err().unwrap_or_else(|| panic!("{expected}: not rejected"));
    println!("{error}");
    assert!(
        matches!(&error, StartError::Incompatible { what, .. } if *what == expected),
        "{expected}: {error}"
    );
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

/// Replaces one string in the snapshot's machine description with another of the same length.
fn edited(regions: &Regions, from: &str, to: &str) -> Regions {
    assert_eq!(from.len(), to.len());
    let mut edited = regions.clone();
    let device = edited.0.get_mut("device").unwrap();
    let offsets: Vec<usize> = device
        .windows(from.len())
        .enumerate()
        .filter(|(_, text)| *text == from.as_bytes())
        .map(|(at, _)| at)
        .collect();
    assert_eq!(offsets.len(), 1, "{from} must occur once");
    device[offsets[0]..offsets[0] + to.len()].copy_from_slice(to.as_bytes());
    edited
}

#[test]
#[ignore = "make test-vm runs it"]
fn the_host_must_offer_the_saved_processor_but_the_qemu_version_may_differ() {
    let dir = tempfile::tempdir().unwrap();
    let regions = saved(dir.path());
    // Differences that one host cannot produce are edited into the description.
    let same = emulated_spec("machine");
    let other = edited(&regions, r#""accel":"tcg""#, r#""accel":"kvm""#);
    assert_refused(restore(dir.path(), &same, &other), "accelerator");
    let description = String::from_utf8_lossy(&regions.0["device"][..4_096]).into_owned();
    let number = |after: &str| {
        let rest = description.split_once(after).unwrap().1;
        rest.split_once(|c: char| !c.is_ascii_digit()).unwrap().0.parse::<u32>().unwrap()
    };
    let prefix = r#""eax":1,"ecx":null,"register":"EDX","bits":"#;
    let bits = number(prefix);
    let more = (0..32).map(|bit| bits | 1 << bit).find(|more| *more != bits).unwrap();
    let other = edited(&regions, &format!("{prefix}{bits}"), &format!("{prefix}{more}"));
    assert_refused(restore(dir.path(), &same, &other), "CPU features");

    let wider = edited(&regions, r#""address_bits":40"#, r#""address_bits":46"#);
    assert_refused(restore(dir.path(), &same, &wider), "physical address width");
    let narrower = edited(&regions, r#""address_bits":40"#, r#""address_bits":39"#);
    let mut vm = restore(dir.path(), &same, &narrower).unwrap();
    let mut later = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut later).unwrap();
    vm.stop().unwrap();
    assert!(String::from_utf8_lossy(&later.0["device"]).contains(r#""address_bits":39"#));

    let version = description.split_once(r#""qemu":""#).unwrap().1.split_once('"').unwrap().0;
    let other_version: String = version.chars().map(|c| if c.is_ascii_digit() { '9' } else { c }).collect();
    let other = edited(&regions, &format!(r#""qemu":"{version}""#), &format!(r#""qemu":"{other_version}""#));
    assert_eq!(restore(dir.path(), &same, &other).unwrap().state(), VmState::Running);
}
