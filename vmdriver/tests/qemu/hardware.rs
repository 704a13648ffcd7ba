//! Hardware that differs between the snapshot, the configuration and the host. No test here waits for a guest to boot.

use std::path::Path;
use std::time::Instant;

use sustain_base::error_chain;
use sustain_vmdriver::{
    Accel, CPU_PORTABLE, CheckError, DiskSpec, Firmware, MachineSpec, Power, REGION_UEFI_VARIABLES,
    RestoreMode, SnapshotError, SnapshotScope, StartError, Vm, VmDriver, VmState, find_ovmf,
};

use crate::disk::driver;
use crate::stored::{History, wait_for_text};
use crate::support::{BOOT_TIMEOUT, Regions, emulated_spec};

/// A snapshot of a VM that has just started booting, in the format of the last release.
fn saved(spec: &MachineSpec, dir: &Path) -> Regions {
    let mut regions = Regions::default();
    driver().start(spec, dir).unwrap().snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    assert_eq!(regions.0.keys().collect::<Vec<_>>(), ["device", "ram"]);
    regions
}

fn restore(
    regions: &Regions,
    spec: &MachineSpec,
    dir: &Path,
    mode: RestoreMode,
) -> Result<Box<dyn Vm>, StartError> {
    let prepared = driver().prepare(spec, dir, mode)?;
    regions.restore(prepared.target()).unwrap();
    prepared.resume()
}

/// The machine description in a snapshot, and QEMU's stream.
fn split(regions: &Regions) -> (serde_json::Value, &[u8]) {
    let device = &regions.0["device"];
    let (text, stream) =
        device[16..].split_at(u32::from_le_bytes(device[12..16].try_into().unwrap()) as usize);
    (serde_json::from_slice(text).unwrap(), stream)
}

fn edited(regions: &Regions, edit: impl FnOnce(&mut serde_json::Value, &mut Vec<u8>)) -> Regions {
    let (mut description, stream) = split(regions);
    let mut stream = stream.to_vec();
    edit(&mut description, &mut stream);
    let text = description.to_string();
    let length = u32::try_from(text.len()).unwrap().to_le_bytes();
    let mut edited = regions.clone();
    edited
        .0
        .insert("device".into(), [&regions.0["device"][..12], &length, text.as_bytes(), &stream].concat());
    edited
}

#[test]
#[ignore = "make test-vm runs it"]
fn hardware_comes_from_the_snapshot_and_a_cold_boot_works_where_it_cannot() {
    let dir = tempfile::tempdir().unwrap();
    let old = MachineSpec { memory_bytes: 64 << 20, cpus: 2, ..emulated_spec("changed") };
    let regions = saved(&old, dir.path());
    let new =
        MachineSpec { cpu: CPU_PORTABLE.into(), machine: "pc-q35-7.1".into(), ..emulated_spec("changed") };
    let mut vm = restore(&regions, &new, dir.path(), RestoreMode::AsSaved).unwrap();
    let found = vm.hardware().unwrap();
    assert_eq!(
        (found.memory_bytes, found.cpus, found.cpu, found.machine),
        (64 << 20, 2, old.cpu, old.machine)
    );
    assert_eq!(vm.state(), VmState::Running);
    drop(vm);

    let foreign = [
        edited(&regions, |machine, _| machine["accel"] = "kvm".into()),
        edited(&regions, |machine, _| machine["machine"] = "pc-q35-99.0".into()),
        edited(&regions, |machine, _| machine["cpu"] = "Future".into()),
        edited(&regions, |machine, _| machine["features"][0]["bits"] = u32::MAX.into()),
        edited(&regions, |_, stream| stream[7] = 99),
    ];
    for regions in &foreign {
        let error = restore(regions, &new, dir.path(), RestoreMode::AsSaved).err().unwrap();
        assert!(error.needs_cold_boot(), "{}", error_chain(&error));
    }
    let hostile = edited(&regions, |machine, _| machine["machine"] = "q35,dumpdtb=x".into());
    let error = restore(&hostile, &new, dir.path(), RestoreMode::AsSaved).err().unwrap();
    assert!(matches!(error, StartError::DeviceHeader { .. }) && !error.needs_cold_boot(), "{error}");

    let mut vm = restore(&foreign[1], &new, dir.path(), RestoreMode::PoweredOff).unwrap();
    assert_eq!(vm.power(), Power::Off);
    vm.power_on(&new).unwrap();
    assert_eq!((vm.state(), vm.hardware().unwrap().machine), (VmState::Running, new.machine));
}

/// Under KVM, QEMU gives `qemu64` the host's vendor. Regression: a VM saved on AMD was refused on Intel.
#[test]
#[ignore = "make test-vm runs it"]
fn amds_alias_bits_do_not_tie_a_vm_to_amd() {
    let dir = tempfile::tempdir().unwrap();
    let on = |cpu: &str| MachineSpec { cpu: cpu.into(), memory_bytes: 64 << 20, ..emulated_spec("vendor") };
    let intel = on("qemu64,vendor=GenuineIntel");
    let amd = saved(&on("qemu64,vendor=AuthenticAMD"), dir.path());
    let moved = edited(&amd, |machine, _| {
        machine["cpu"] = intel.cpu.as_str().into();
        // The last release also recorded the aliases: this is what QEMU reports for AMD.
        let mut words = machine["features"].as_array_mut().unwrap().iter_mut();
        let word = words.find(|word| word["eax"] == 0x8000_0001_u32 && word["register"] == "EDX").unwrap();
        assert_eq!(word["bits"], 0x2010_0800);
        word["bits"] = 0x2193_fbfd.into();
    });
    let mut vm = restore(&moved, &intel, dir.path(), RestoreMode::AsSaved).unwrap();
    assert_eq!(vm.state(), VmState::Running);

    // CMPXCHG16B, POPCNT, SSE3, SSSE3, SSE4.1 and SSE4.2; then LAHF, and none of AMD's extensions.
    let (machine, _) = split(&saved(&on(CPU_PORTABLE), &dir.path().join("portable")));
    let ecx = |leaf: u32| {
        let mut words = machine["features"].as_array().unwrap().iter();
        words.find(|word| word["eax"] == leaf && word["register"] == "ECX").unwrap()["bits"].as_u64().unwrap()
    };
    assert_eq!((ecx(1) & 0x0098_2201, ecx(0x8000_0001)), (0x0098_2201, 1));
}

fn installer(dir: &Path) -> MachineSpec {
    let mut spec = MachineSpec::self_contained("installer".parse().unwrap());
    let iso = dir.join("blank.iso");
    std::fs::write(&iso, vec![1; 1 << 16]).unwrap();
    (spec.accel, spec.memory_bytes, spec.qemu) = (Accel::Tcg, 64 << 20, emulated_spec("any").qemu);
    (spec.iso, spec.disk_bytes, spec.firmware) = (Some(iso), Some(10_000), Firmware::Uefi);
    spec
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_check_finds_what_would_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let good = installer(dir.path());
    let check = |change: &dyn Fn(&mut MachineSpec)| {
        let mut spec = good.clone();
        change(&mut spec);
        driver().check(&spec).map(|report| report.boot_problem.unwrap_or_default())
    };
    assert_eq!(check(&|_| {}).unwrap(), "");
    for (machine, cpu) in [("q99", "qemu64"), ("pc", "qemu64"), ("q35", "Future"), ("q35", "x86-64-v2,+warp")]
    {
        let error = check(&|spec| (spec.machine, spec.cpu) = (machine.into(), cpu.into())).unwrap_err();
        assert!(matches!(error, CheckError::Machine { .. }), "{machine}, {cpu}: {error}");
    }
    // These concern only a first boot.
    assert!(check(&|spec| spec.iso = None).unwrap().contains("to boot from"));
    assert!(check(&|spec| spec.seed = Some("/nowhere/seed".into())).unwrap().contains("/nowhere/seed"));
    let text = dir.path().join("text");
    std::fs::write(&text, "no kernel").unwrap();
    assert!(check(&|spec| spec.kernel = Some(text.clone())).unwrap().contains("cannot boot the kernel"));
}

#[test]
#[ignore = "make test-vm runs it"]
fn uefi_variables_and_an_ejection_survive_restores() {
    restore_and_eject(false);
}

#[test]
#[ignore = "make test-vm runs it"]
fn an_optical_drive_on_scsi_survives_restores_and_an_ejection() {
    restore_and_eject(true);
}

fn restore_and_eject(is_scsi: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = installer(dir.path());
    spec.machine = "q35".into();
    spec.allows_scsi_drive = is_scsi;
    let mut vm = driver().start(&spec, &dir.path().join("a")).unwrap();
    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", vm.pid())).unwrap();
    assert_eq!(arguments.contains("scsi-cd"), is_scsi);
    // A restore must take the drive from the snapshot.
    spec.allows_scsi_drive = !is_scsi;
    let found = vm.hardware().unwrap();
    assert!(found.machine.starts_with("pc-q35-") && found.has_iso, "{found:?}");
    assert_eq!((found.firmware, found.disk_bytes), (Firmware::Uefi, Some(10_240)));
    let variables = |vm: &mut dyn Vm| {
        let mut regions = Regions::default();
        vm.snapshot(SnapshotScope::Whole, &mut regions)
            .ok()
            .and_then(|_| regions.0.remove(REGION_UEFI_VARIABLES))
    };
    let (template, started) = (std::fs::read(find_ovmf().unwrap().variables).unwrap(), Instant::now());
    while variables(&mut *vm).is_none_or(|found| found == template) {
        assert!(started.elapsed() < BOOT_TIMEOUT, "the firmware wrote no variable");
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    let mut history = History::new(dir.path());
    history.save(&mut *vm);
    drop(vm);

    let mut vm = history.restore(&spec, &dir.path().join("b"), RestoreMode::AsSaved).unwrap();
    // The ISO is read from the store instead of being copied.
    assert!(dir.path().join("b/boot/iso").is_dir() && vm.hardware().unwrap().has_iso);
    assert_eq!(history.save(&mut *vm)["iso"], 0);
    let mut regions = Regions::default();
    while let Err(error) = vm.snapshot(SnapshotScope::Whole, &mut regions) {
        assert!(matches!(error, SnapshotError::Busy), "{error:?}");
    }
    assert!(regions.0["iso"] == vec![1; 1 << 16]);
    vm.eject().unwrap();
    assert!(!dir.path().join("b/boot/iso").exists());
    assert!(!history.save(&mut *vm).contains_key("iso"));
    drop(vm);

    let mut vm = history.restore(&spec, &dir.path().join("c"), RestoreMode::AsSaved).unwrap();
    assert!(!vm.hardware().unwrap().has_iso);
    vm.power_off().unwrap();
    history.save(&mut *vm);
    assert_eq!(history.save(&mut *vm)[REGION_UEFI_VARIABLES], 0);
    let last = std::fs::read(dir.path().join("c/boot/uefi-vars")).unwrap();
    assert_ne!(last, template);
    let mut vm = history.restore(&spec, &dir.path().join("d"), RestoreMode::AsSaved).unwrap();
    assert!(variables(&mut *vm) == Some(last));
}

/// An ISO whose El Torito boot image writes this text to the serial port.
fn bootable_iso(text: &str) -> Vec<u8> {
    const SECTOR: usize = 2_048;
    let mut iso = vec![0; 1_024 * SECTOR];
    let mut put = |at: usize, bytes: &[u8]| iso[at..at + bytes.len()].copy_from_slice(bytes);
    // The boot record names the catalog in sector 18, whose entry names four 512-byte units in sector 512.
    put(17 * SECTOR, b"\0CD001\x01EL TORITO SPECIFICATION");
    put(17 * SECTOR + 0x47, &[18]);
    put(18 * SECTOR, &[1]);
    put(18 * SECTOR + 0x1c, &[0xaa, 0x55, 0x55, 0xaa, 0x88, 0, 0, 0, 0, 0, 4, 0, 0, 2]);
    // mov dx, 0x3f8; then mov al, BYTE and out dx, al for each; then hlt in a loop.
    let writes = text.bytes().flat_map(|byte| [0xb0, byte, 0xee]);
    put(
        512 * SECTOR,
        &[0xba, 0xf8, 0x03].into_iter().chain(writes).chain([0xf4, 0xeb, 0xfd]).collect::<Vec<_>>(),
    );
    iso
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_restored_vm_boots_from_an_iso_that_was_not_copied() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = installer(dir.path());
    spec.firmware = Firmware::Bios;
    std::fs::write(spec.iso.as_ref().unwrap(), bootable_iso("<booted>")).unwrap();
    let mut vm = driver().start(&spec, &dir.path().join("a")).unwrap();
    vm.power_off().unwrap();
    let mut history = History::new(dir.path());
    history.save(&mut *vm);

    let mut vm = history.restore(&spec, &dir.path().join("b"), RestoreMode::AsSaved).unwrap();
    assert!(dir.path().join("b/boot/iso").is_dir());
    let console = vm.console().unwrap();
    let offset = console.read(u64::MAX, 0, std::time::Duration::ZERO).offset;
    vm.power_on(&spec).unwrap();
    wait_for_text(&*console, offset, "<booted>");
}

#[test]
#[ignore = "make test-vm runs it"]
fn a_disk_grows_with_its_content_and_a_failure_leaves_it_intact() {
    let dir = tempfile::tempdir().unwrap();
    // Neither a whole block nor a whole chunk, and not bootable.
    let mut content = vec![7; 100_352];
    let image = dir.path().join("image");
    std::fs::write(&image, &content).unwrap();
    let mut spec = installer(dir.path());
    (spec.firmware, spec.iso, spec.disk) = (Firmware::Bios, None, Some(DiskSpec { image }));
    let mut vm = driver().start(&spec, &dir.path().join("a")).unwrap();
    vm.power_off().unwrap();
    let mut history = History::new(dir.path());
    history.save(&mut *vm);
    let disk = |vm: &mut dyn Vm| {
        let mut regions = Regions::default();
        while let Err(error) = vm.snapshot(SnapshotScope::Whole, &mut regions) {
            assert!(matches!(error, SnapshotError::Busy), "{error:?}");
        }
        regions.0.remove("disk0").unwrap()
    };

    // The layers are extended, but the new size cannot be recorded.
    let obstacle = dir.path().join("a/disk/disk.json.new");
    std::fs::create_dir(&obstacle).unwrap();
    spec.disk_bytes = Some(200_192);
    assert!(matches!(vm.power_on(&spec), Err(StartError::Disk { .. })));
    assert!(vm.power() == Power::Off && disk(&mut *vm) == content);
    std::fs::remove_dir(obstacle).unwrap();

    // First over the image, then over a snapshot's blocks.
    for (bytes, host) in [(200_192, "b"), (1 << 20, "c")] {
        spec.disk_bytes = Some(bytes as u64);
        content.resize(bytes, 0);
        vm.power_on(&spec).unwrap();
        vm.power_off().unwrap();
        assert!(disk(&mut *vm) == content);
        assert_eq!(history.save(&mut *vm)["disk0"], 0);
        vm = history.restore(&spec, &dir.path().join(host), RestoreMode::AsSaved).unwrap();
        assert!(disk(&mut *vm) == content);
    }
}
