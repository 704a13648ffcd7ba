//! The life of a self-contained VM with the test guest: console, forwards, power cycles and moves between hosts.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sustain_vmdriver::{
    Accel, ControlError, ErrorKind, KERNEL_ARGS_PORTABLE, MachineSpec, PortForward, Power, RestoreMode, Vm,
    VmDriver,
};

use crate::consistency::with_wrapper;
use crate::disk::{driver, spec_with_disk};
use crate::stored::{History, type_line, wait_for_text, wait_until_off};
use crate::support::{ask, get, wait_for_agent, wait_for_boot};

/// The shell's prompt.
const PROMPT: &str = "/ # ";

/// A run directory that is too long for a socket address, and has every character that needs escaping somewhere.
fn odd_dir(dir: &Path, host: &str) -> PathBuf {
    dir.join(OsStr::from_bytes(b"a,b c:d\ne\"f'g=h\\\xff")).join("x".repeat(200)).join(host)
}

/// The spec of a first boot, with files in `dir`, and that of a host without them.
fn specs(dir: &Path) -> (MachineSpec, MachineSpec) {
    std::fs::create_dir_all(dir).unwrap();
    let files = spec_with_disk("power", dir);
    let mut standby = MachineSpec::self_contained(files.service);
    (standby.memory_bytes, standby.forwards, standby.qemu) = (files.memory_bytes, files.forwards, files.qemu);
    standby.kernel_args = format!("{KERNEL_ARGS_PORTABLE} quiet cryptomgr.notests");
    let mut first = standby.clone();
    (first.kernel, first.initramfs, first.disk) = (files.kernel, files.initramfs, files.disk);
    let seed = dir.join("seed");
    std::fs::write(&seed, "#cloud-config\n".repeat(1 << 12)).unwrap();
    first.seed = Some(seed);
    (first, standby)
}

/// Waits for the guest's shell, whose prompt comes after `offset`.
fn wait_for_shell(vm: &mut dyn Vm, offset: u64) {
    wait_for_text(&*vm.console().unwrap(), offset, PROMPT);
    wait_for_boot(vm);
}

fn console_end(vm: &dyn Vm) -> u64 {
    vm.console().unwrap().read(u64::MAX, 0, Duration::ZERO).offset
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_vm_is_shut_down_moved_resized_and_resumed_without_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let (first, mut standby) = specs(&dir.path().join("files"));
    let mut history = History::new(dir.path());
    let mut vm = driver().start(&first, &odd_dir(dir.path(), "a")).unwrap();
    wait_for_shell(&mut *vm, 0);
    type_line(&*vm, "echo kept-$((6 * 7)) | tee /data/note", "kept-42");
    history.save(&mut *vm);
    let offered = history.save(&mut *vm);
    assert_eq!(["firmware", "kernel", "initramfs", "seed"].map(|name| offered[name]), [0; 4]);

    // Snapshots continue while the guest shuts down. Only a clean shutdown writes the note to the disk.
    let pid = vm.pid();
    vm.request_shutdown().unwrap();
    wait_until_off(&mut *vm, |vm| drop(history.save(vm)));
    assert!(!Path::new(&format!("/proc/{pid}")).exists() && vm.forwards().is_empty());
    assert!(!history.save(&mut *vm).contains_key("ram"));
    let console = vm.console().unwrap();
    assert!(matches!(console.write(b"x"), Err(ControlError::PoweredOff)));
    vm.stop().unwrap();
    assert!(console.read(u64::MAX, 1, Duration::from_secs(60)).is_closed);
    assert_eq!(std::fs::read_dir(odd_dir(dir.path(), "a")).unwrap().count(), 1, "only the log is left");
    std::fs::remove_dir_all(dir.path().join("files")).unwrap();

    // While it is off, it needs no QEMU.
    let mut broken = standby.clone();
    broken.qemu = Some("/nowhere/qemu".into());
    let mut vm = history.restore(&broken, &odd_dir(dir.path(), "b"), RestoreMode::AsSaved).unwrap();
    assert_eq!((vm.power(), vm.pid()), (Power::Off, 0));
    wait_for_text(&*vm.console().unwrap(), 0, "guest: shutting down");
    assert_eq!(vm.power_on(&broken).unwrap_err().kind(), ErrorKind::Missing);
    assert_eq!(history.save(&mut *vm)["disk0"], 0);

    let mut larger = standby.clone();
    (larger.memory_bytes, larger.cpus, larger.disk_bytes) = (160 << 20, 2, Some(1 << 30));
    larger.machine = "pc-q35-7.1".into();
    let offset = console_end(&*vm);
    vm.power_on(&larger).unwrap();
    wait_for_shell(&mut *vm, offset);
    let look = "echo $(cat /data/note /sys/block/vda/size) $(nproc) $(head -n 1 /dev/vdb)";
    type_line(&*vm, look, "kept-42 2097152 2 #cloud-config");
    type_line(&*vm, "echo far-$((6 * 7)) | dd of=/dev/vda bs=1M seek=1000 conv=fsync", "records out");
    let before = ask(&mut *vm, "/peek");
    assert!(history.save(&mut *vm)["disk0"] < 8 << 20, "the disk is not read again");
    drop(vm);

    // The configuration still has the old hardware.
    standby.accel = Accel::Auto;
    let mut vm = history.restore(&standby, &odd_dir(dir.path(), "c"), RestoreMode::AsSaved).unwrap();
    let hardware = vm.hardware().unwrap();
    assert_eq!((hardware.memory_bytes, hardware.cpus, hardware.disk_bytes), (160 << 20, 2, Some(1 << 30)));
    assert_eq!(ask(&mut *vm, "/peek").boot_id, before.boot_id);
    type_line(&*vm, "dd if=/dev/vda bs=1M skip=1000 count=1 iflag=direct | head -n 1", "far-42");
    forwards_change(&mut *vm, standby.forwards[0]);
    vm.console().unwrap().write(b"poweroff -f\n").unwrap();
    wait_until_off(&mut *vm, |_| {});
    assert!(!history.save(&mut *vm).contains_key("ram"));
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_without_d_bus_is_shut_down_by_its_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = driver().start(&specs(dir.path()).0, &dir.path().join("a")).unwrap();
    wait_for_shell(&mut *vm, 0);
    // As under systemd: the button does nothing, `shutdown` fails, and `poweroff` is orderly.
    type_line(&*vm, "killall -9 acpid; mkdir -p /run/systemd/system; echo deaf-$?", "deaf-0");
    type_line(&*vm, "sed -i 's|^poweroff|busybox poweroff|' /sbin/shutdown; echo full-$?", "full-0");
    type_line(&*vm, "mv /sbin/shutdown /sbin/poweroff; touch /sbin/shutdown; echo moved-$?", "moved-0");
    wait_for_agent(&mut *vm);
    wait_until_off(&mut *vm, |vm| vm.request_shutdown().unwrap());
    wait_for_text(&*vm.console().unwrap(), 0, "guest: shutting down");
}

/// Regression: a request to shut down failed if it met a QEMU that took longer than 5 s to exit, as on a busy host.
#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_is_off_even_if_its_qemu_does_not_exit() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = specs(dir.path()).0;
    spec.qemu = with_wrapper("power", dir.path(), r#"exec QEMU "$@" -no-shutdown"#).qemu;
    let mut vm = driver().start(&spec, &dir.path().join("a")).unwrap();
    wait_for_shell(&mut *vm, 0);
    type_line(&*vm, "echo kept-$((6 * 7)) | tee /data/note", "kept-42");
    let pid = vm.pid();
    wait_until_off(&mut *vm, |vm| vm.request_shutdown().unwrap());
    assert!(!Path::new(&format!("/proc/{pid}")).exists());

    let offset = console_end(&*vm);
    vm.power_on(&spec).unwrap();
    wait_for_shell(&mut *vm, offset);
    type_line(&*vm, "cat /data/note", "kept-42");
}

fn forwards_change(vm: &mut dyn Vm, old: PortForward) {
    let kept = vm.forwards()[0];
    let other = PortForward { guest_port: 22, ..old };
    vm.set_forwards(&[other, old, old]).unwrap();
    let [_, same, added] = vm.forwards().try_into().unwrap();
    assert_eq!((vm.forwards()[0].guest_port, same), (22, kept));
    assert!(get(added.host, "/peek", Duration::from_secs(60)).is_some());

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let error =
        vm.set_forwards(&[old, PortForward { host: taken.local_addr().unwrap(), ..old }]).unwrap_err();
    assert!(matches!(error, ControlError::Forward { .. }), "{error}");
    assert_eq!(vm.forwards(), [kept]);
    assert_eq!(get(added.host, "/peek", Duration::from_secs(1)), None);
    assert!(get(kept.host, "/peek", Duration::from_secs(60)).is_some());
}

#[test]
#[ignore = "boots three times; make test-vm runs it"]
fn a_restored_guest_reboots_and_a_cold_boot_finds_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (first, mut standby) = specs(&dir.path().join("files"));
    let mut history = History::new(dir.path());
    let mut vm = driver().start(&first, &dir.path().join("a")).unwrap();
    wait_for_shell(&mut *vm, 0);
    let booted = ask(&mut *vm, "/peek");
    history.save(&mut *vm);
    drop(vm);

    // The kernel and its arguments come from the snapshot.
    standby.kernel_args += " changed";
    let mut vm = history.restore(&standby, &dir.path().join("b"), RestoreMode::AsSaved).unwrap();
    let offset = console_end(&*vm);
    type_line(&*vm, "echo kept-$((6 * 7)) >/data/note; sync; reboot -f", "Restarting system");
    wait_for_shell(&mut *vm, offset);
    assert_ne!(ask(&mut *vm, "/peek").boot_id, booted.boot_id);
    assert!(!type_line(&*vm, "cat /proc/cmdline /data/note", "kept-42").contains("changed"));
    assert_eq!(vm.power(), Power::On);
    history.save(&mut *vm);
    drop(vm);

    let mut vm = history.restore(&standby, &dir.path().join("c"), RestoreMode::PoweredOff).unwrap();
    let offset = console_end(&*vm);
    vm.power_on(&standby).unwrap();
    wait_for_shell(&mut *vm, offset);
    assert!(type_line(&*vm, "cat /proc/cmdline /data/note", "kept-42").contains("changed"));
    history.save(&mut *vm);

    // A guest that ignores the power button is shut down by its agent.
    type_line(&*vm, "killall -9 acpid; echo deaf-$?", "deaf-0");
    wait_for_agent(&mut *vm);
    wait_until_off(&mut *vm, |vm| vm.request_shutdown().unwrap());
}
