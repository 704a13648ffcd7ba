//! QEMU's arguments, as a pure function of a blueprint.
//!
//! QEMU runs in the VM's directory and reaches the files there by fixed relative paths. The directory's own path may
//! therefore have any length and any bytes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde_json::json;
use sustain_gateway::Uplink;

use super::boot_files::{BootFile, iso_socket_path};
use super::device_header::MachineDescription;
use super::{disk, serial};
use crate::guest;
use crate::limits::{DISK_RECONNECT_SECONDS, ISO_RECONNECT_SECONDS, TCG_BUFFER_MIB};
use crate::spec::{Accel, MachineSpec, PortForward};

/// QEMU's id for guest memory. It also names the RAM block in the device state.
const MEMORY_ID: &str = "ram0";

/// QEMU's id for the firmware.
const FIRMWARE_ID: &str = "firmware0";

/// QEMU's id for the user network.
pub(crate) const NETWORK_ID: &str = "net0";

/// QEMU's ids for the optical drive and the ISO in it.
pub(crate) const DRIVE_ID: &str = "cd0";
pub(crate) const ISO_ID: &str = "iso0";

/// The seccomp policy: no obsolete system calls, privilege changes, child processes or priority changes.
pub(crate) const SANDBOX: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";

/// The guest's network address. QEMU's user network gives 10.0.2.0/24 and answers as 10.0.2.2.
const GUEST_ADDRESS: &str = "10.0.2.15";

/// The MAC address of a guest that is not on a LAN. It is fixed because the guest's driver caches it across a restore.
const CARD_ADDRESS: &str = "52:54:00:12:34:56";

/// The features of one QEMU binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QemuFeatures {
    /// The PC firmware.
    pub(crate) firmware: PathBuf,
    /// The directories in which it looks for firmware and other data.
    pub(crate) data_dirs: Vec<PathBuf>,
    /// Whether it runs under Landlock. An installation or a wrapper that needs unusual files does not.
    pub(crate) tolerates_landlock: bool,
    /// Whether it was built with its seccomp sandbox.
    pub(crate) sandbox: bool,
    /// Whether it can safely emulate several CPUs at the same time.
    pub(crate) has_parallel_emulation: bool,
    /// Whether it accepts [`NAMED_THREADS`].
    pub(crate) names_threads: bool,
}

/// Makes QEMU name its threads, by which the preloaded library recognises the virtual processors.
pub(crate) const NAMED_THREADS: &str = "debug-threads=on";

/// Whether the guest boots, or waits for a state to be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Boot,
    Incoming,
}

/// The machine that QEMU builds. A saved state fits only the devices that it was saved with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blueprint {
    /// Of the files that the spec names, only the kernel and the initramfs are used, and only if `carried` is `None`.
    pub(crate) spec: MachineSpec,
    pub(crate) accel: Accel,
    pub(crate) has_disk: bool,
    /// `None` unless the VM is self-contained.
    pub(crate) carried: Option<Carried>,
    /// Whether the guest will never run, so that its disk needs no content.
    pub(crate) is_proof: bool,
}

/// What a self-contained VM boots from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Carried {
    pub(crate) files: BTreeSet<BootFile>,
    /// Whether there is an optical drive. After an ejection it stays, empty, until the next power-on.
    pub(crate) has_drive: bool,
    /// Whether the ISO comes from a disk server instead of a file.
    pub(crate) is_iso_served: bool,
}

impl Blueprint {
    /// Describes the machine, without QEMU's version and the CPU features.
    pub(crate) fn description(&self) -> MachineDescription {
        MachineDescription {
            machine: self.spec.machine.clone(),
            cpu: self.spec.cpu.clone(),
            accel: self.accel.as_str().to_owned(),
            cpus: self.spec.cpus,
            memory_bytes: self.spec.memory_bytes,
            kernel_args: self.carried.as_ref().map(|_| self.spec.kernel_args.clone()),
            has_drive: self.carried.as_ref().is_some_and(|carried| carried.has_drive),
            has_scsi_drive: self.has_scsi_drive(),
            has_panic_device: self.spec.has_panic_device,
            ..MachineDescription::default()
        }
    }

    /// What the user network does for the guest. Without outbound access its DHCP server names no router and no DNS
    /// server, so a guest's attempts to connect fail at once. IPv6 would still advertise both, and each would time out.
    pub(crate) const fn uplink(&self) -> Uplink {
        Uplink { is_outbound: self.spec.outbound, has_ipv6: self.carried.is_none() || self.spec.outbound }
    }

    /// Whether there is an optical drive on SCSI. QEMU 7.2 hangs if it is paused while UEFI reads from one on SATA.
    fn has_scsi_drive(&self) -> bool {
        let Some(carried) = &self.carried else { return false };
        self.spec.allows_scsi_drive && carried.has_drive && carried.files.contains(&BootFile::Variables)
    }

    /// The path of a carried file.
    fn carried_path(&self, file: BootFile) -> Option<PathBuf> {
        self.carried.as_ref()?.files.get(&file).map(|file| file.path().into())
    }
}

/// Builds the arguments, without the program name. QEMU's standard descriptors are: 0, the guest's memory file; 1,
/// the QMP socket; 2, the log. `cpu` is the CPU model as this host provides it.
pub(crate) fn arguments(
    blueprint: &Blueprint,
    qemu: &QemuFeatures,
    cpu: &str,
    origin: Origin,
) -> Vec<OsString> {
    let spec = &blueprint.spec;
    let mut line = Arguments::default();
    // Shown in process listings.
    let prefix = if blueprint.is_proof { "sustain-proof" } else { "sustain" };
    line.option("-name", format!("{prefix}:{}", spec.service));
    if qemu.names_threads {
        line.option("-name", NAMED_THREADS);
    }
    line.flag("-nodefaults").flag("-no-user-config");
    line.option("-display", "none");
    if qemu.sandbox {
        line.option("-sandbox", SANDBOX);
    }
    board(&mut line, blueprint, qemu);
    line.option("-accel", accelerator(blueprint, qemu));
    line.option("-cpu", cpu);
    line.option("-smp", spec.cpus.to_string());
    line.option("-m", format!("{}M", spec.memory_bytes >> 20));
    line.option(
        "-object",
        format!(
            "memory-backend-file,id={MEMORY_ID},size={}M,share=on,mem-path=/proc/self/fd/0",
            spec.memory_bytes >> 20
        ),
    );
    kernel(&mut line, blueprint);
    line.option("-netdev", network(blueprint));
    let mac = spec.lan_mac.map_or_else(|| CARD_ADDRESS.to_owned(), String::from);
    line.option("-device", format!("virtio-net-pci,netdev={NETWORK_ID},romfile=,mac={mac}"));
    // QEMU would rebuild the notifier of every queue in each pause. They are no part of a saved state.
    line.option("-global", "virtio-pci.ioeventfd=off");
    drives(&mut line, blueprint);
    for device in guest::DEVICES {
        line.option("-device", device);
    }
    if spec.has_panic_device {
        // The events are those of QEMU 7.2. Later versions add one, which a guest must not come to rely on.
        line.option("-device", "pvpanic,events=3");
        // By default QEMU exits at a panic, and a VM that it pauses instead cannot resume after a snapshot.
        line.option("-action", "panic=none");
    }
    // Replaced by a socket before the guest runs.
    line.option("-chardev", format!("null,id={}", serial::CHARDEV));
    line.option("-serial", format!("chardev:{}", serial::CHARDEV));
    line.option("-chardev", "socket,id=control0,fd=1");
    line.option("-qmp", "chardev:control0");
    // Start paused, until the driver has checked that this QEMU is suitable.
    line.flag("-S");
    if origin == Origin::Incoming {
        line.option("-incoming", "defer");
    }
    line.0
}

/// A screen that nobody sees. Under BIOS, GRUB crashes without one if it is configured for graphics, as in Debian's
/// cloud images. It has no ROM and its content is not saved. Under UEFI it would only take menus off the serial port.
const SCREEN_DEVICE: &str = "VGA,romfile=,bus=pcie.0,addr=0x13";

/// The machine type and the firmware.
fn board(line: &mut Arguments, blueprint: &Blueprint, qemu: &QemuFeatures) {
    // Saved states omit the description and configuration sections; see `device_state`.
    let mut machine = format!(
        "{},memory-backend={MEMORY_ID},pflash0={FIRMWARE_ID},suppress-vmdesc=on",
        blueprint.spec.machine
    );
    if let Some(path) = blueprint.carried_path(BootFile::Variables) {
        machine += ",pflash1=variables0";
        line.option("-blockdev", file_backend("variables0", &path, false));
    } else if blueprint.carried.is_some() {
        line.option("-device", SCREEN_DEVICE);
    }
    if blueprint.carried.is_some() {
        // SeaBIOS and boot loaders then use the serial port as their screen.
        machine += ",graphics=off";
        // Nothing would wake a suspended guest.
        line.option("-global", "ICH9-LPC.disable_s3=1");
    }
    line.option("-machine", machine);
    line.option("-global", "migration.send-configuration=off");
    let firmware = blueprint.carried_path(BootFile::Firmware).unwrap_or_else(|| qemu.firmware.clone());
    line.option("-blockdev", file_backend(FIRMWARE_ID, &firmware, true));
}

fn kernel(line: &mut Arguments, blueprint: &Blueprint) {
    let (kernel, initramfs) = match blueprint.carried {
        Some(_) => (blueprint.carried_path(BootFile::Kernel), blueprint.carried_path(BootFile::Initramfs)),
        None => (blueprint.spec.kernel.clone(), blueprint.spec.initramfs.clone()),
    };
    if let Some(kernel) = kernel {
        line.option("-kernel", kernel);
        if let Some(initramfs) = initramfs {
            line.option("-initrd", initramfs);
        }
        line.option("-append", &blueprint.spec.kernel_args);
    }
}

/// The disk, the seed and the optical drive. The firmware tries the disk first, so an installer runs only until it
/// has made the disk bootable.
fn drives(line: &mut Arguments, blueprint: &Blueprint) {
    if blueprint.has_disk {
        if blueprint.is_proof {
            line.option("-blockdev", "driver=null-co,node-name=disk0,read-zeroes=on");
        } else {
            line.option(
                "-blockdev",
                nbd_backend(
                    "disk0",
                    &disk::socket_path(),
                    DISK_RECONNECT_SECONDS,
                    ("discard", "unmap".into()),
                ),
            );
        }
        let order = if blueprint.carried.is_some() { ",bootindex=1" } else { "" };
        line.option("-device", format!("{DISK_DEVICE}{order}"));
    }
    // On virtio, because the kernels of cloud images may have no other disk driver.
    if let Some(path) = blueprint.carried_path(BootFile::Seed) {
        line.option("-blockdev", file_backend("seed0", &path, true));
        line.option("-device", "virtio-blk-pci,drive=seed0,bus=pcie.0,addr=0x12");
    }
    if let Some(carried) = blueprint.carried.as_ref().filter(|carried| carried.has_drive) {
        let mut drive = if blueprint.has_scsi_drive() {
            line.option("-device", "virtio-scsi-pci,id=scsi0,bus=pcie.0,addr=0x14");
            format!("scsi-cd,id={DRIVE_ID},bus=scsi0.0,bootindex=2")
        } else {
            format!("ide-cd,id={DRIVE_ID},bus=ide.0,bootindex=2")
        };
        if carried.is_iso_served {
            line.option(
                "-blockdev",
                nbd_backend(ISO_ID, &iso_socket_path(), ISO_RECONNECT_SECONDS, ("read-only", true.into())),
            );
            drive += &format!(",drive={ISO_ID},rerror=stop");
        } else if let Some(path) = blueprint.carried_path(BootFile::Iso) {
            line.option("-blockdev", file_backend(ISO_ID, &path, true));
            drive += &format!(",drive={ISO_ID}");
        }
        line.option("-device", drive);
    }
}

/// Uses JSON syntax, so that the path may contain any character.
fn file_backend(id: &str, path: &Path, read_only: bool) -> String {
    let filename = path.to_string_lossy();
    json!({ "driver": "file", "node-name": id, "filename": filename, "read-only": read_only }).to_string()
}

/// Each emulated CPU gets a thread of its own, unless this QEMU cannot safely run several at the same time.
fn accelerator(blueprint: &Blueprint, qemu: &QemuFeatures) -> String {
    let must_share_thread = blueprint.spec.cpus > 1 && !qemu.has_parallel_emulation;
    let thread = if must_share_thread { "single" } else { "multi" };
    match blueprint.accel {
        Accel::Kvm => "kvm".to_owned(),
        Accel::Auto | Accel::Tcg => format!("tcg,thread={thread},tb-size={TCG_BUFFER_MIB}"),
    }
}

/// The network is restricted unless the spec allows outbound connections: the guest is reachable through the
/// forwards, but cannot reach the host or anything beyond it.
fn network(blueprint: &Blueprint) -> String {
    let spec = &blueprint.spec;
    let mut text = format!("user,id={NETWORK_ID},restrict={}", if spec.outbound { "off" } else { "on" });
    if !blueprint.uplink().has_ipv6 {
        text += ",ipv6=off";
    }
    if spec.lan_mac.is_none() {
        for forward in &spec.forwards {
            text += &format!(",hostfwd={}", forward_rule(forward));
        }
    }
    text
}

/// A forward in QEMU's syntax.
pub(crate) fn forward_rule(forward: &PortForward) -> String {
    format!("tcp:{}-{GUEST_ADDRESS}:{}", forward.host, forward.guest_port)
}

/// I/O errors pause the VM instead of reaching the guest, except those for lost data; see [`super::stall`]. The disk
/// follows the network card, so that the card has the same slot with and without a disk.
const DISK_DEVICE: &str = "virtio-blk-pci,drive=disk0,rerror=enospc,werror=stop";

/// An NBD backend with one more option. QEMU waits this long for a restarting server.
fn nbd_backend(
    id: &str,
    socket: &str,
    reconnect_seconds: u32,
    (option, value): (&str, serde_json::Value),
) -> String {
    json!({
        "driver": "nbd",
        "node-name": id,
        "server": { "type": "unix", "path": socket },
        "export": "disk0",
        "reconnect-delay": reconnect_seconds,
        option: value,
    })
    .to_string()
}

#[derive(Default)]
struct Arguments(Vec<OsString>);

impl Arguments {
    fn flag(&mut self, name: &str) -> &mut Self {
        self.0.push(name.into());
        self
    }

    fn option(&mut self, name: &str, value: impl Into<OsString>) -> &mut Self {
        self.0.push(name.into());
        self.0.push(value.into());
        self
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::ServiceName;

    use super::*;
    use crate::spec::MachineSpec;

    fn spec() -> MachineSpec {
        let mut spec = MachineSpec::new(ServiceName::new("mail").unwrap());
        spec.kernel = Some("/guest/vm,linuz".into());
        spec.initramfs = Some("/guest/init ramfs".into());
        spec.kernel_args = "console=ttyS0 quiet".into();
        spec.forwards = vec![
            PortForward { host: "127.0.0.1:0".parse().unwrap(), guest_port: 8080 },
            PortForward { host: "0.0.0.0:2525".parse().unwrap(), guest_port: 25 },
        ];
        spec
    }

    fn blueprint(accel: Accel) -> Blueprint {
        Blueprint { spec: spec(), accel, has_disk: false, carried: None, is_proof: false }
    }

    fn qemu() -> QemuFeatures {
        QemuFeatures {
            firmware: "/share/bi\"os,256k.bin".into(),
            data_dirs: Vec::new(),
            tolerates_landlock: true,
            sandbox: true,
            has_parallel_emulation: false,
            names_threads: true,
        }
    }

    fn text(arguments: Vec<OsString>) -> Vec<String> {
        arguments.into_iter().map(|argument| argument.into_string().unwrap()).collect()
    }

    #[test]
    fn a_boot_under_emulation() {
        let expected = [
            ["-name", "sustain:mail"].as_slice(),
&["-name", "debug-threads=on"],
            &["-nodefaults", "-no-user-config"],
            &["-display", "none"],
            &["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"],
            &["-machine", "pc-q35-7.2,memory-backend=ram0,pflash0=firmware0,suppress-vmdesc=on"],
            &["-global", "migration.send-configuration=off"],
            &[
                "-blockdev",
                r#"{"driver":"file","filename":"/share/bi\"os,256k.bin","node-name":"firmware0","read-only":true}"#,
            ],
            &["-accel", "tcg,thread=multi,tb-size=128"],
            &["-cpu", "qemu64"],
            &["-smp", "1"],
            &["-m", "256M"],
            &["-object", "memory-backend-file,id=ram0,size=256M,share=on,mem-path=/proc/self/fd/0"],
            &["-kernel", "/guest/vm,linuz"],
            &["-initrd", "/guest/init ramfs"],
            &["-append", "console=ttyS0 quiet"],
            &[
                "-netdev",
                "user,id=net0,restrict=on,hostfwd=tcp:127.0.0.1:0-10.0.2.15:8080,hostfwd=tcp:0.0.0.0:2525-10.0.2.15:25",
            ],
            &["-device", "virtio-net-pci,netdev=net0,romfile=,mac=52:54:00:12:34:56"],
&["-global", "virtio-pci.ioeventfd=off"],
            &["-device", "virtio-serial-pci,id=serial0,max_ports=4,bus=pcie.0,addr=0x10"],
            &["-device", "virtio-rng-pci,id=rng0,bus=pcie.0,addr=0x11"],
            &["-device", "vmgenid,id=vmgenid0,guid=auto"],
            &["-chardev", "null,id=console0"],
            &["-serial", "chardev:console0"],
            &["-chardev", "socket,id=control0,fd=1"],
            &["-qmp", "chardev:control0"],
            &["-S"],
        ]
        .concat();
        assert_eq!(text(arguments(&blueprint(Accel::Tcg), &qemu(), "qemu64", Origin::Boot)), expected);
    }

    #[test]
    fn several_emulated_cpus_share_a_thread_unless_qemu_runs_them_safely_in_parallel() {
        let mut blueprint = blueprint(Accel::Tcg);
        blueprint.spec.cpus = 2;
        assert_eq!(accelerator(&blueprint, &qemu()), "tcg,thread=single,tb-size=128");
        let recent = QemuFeatures { has_parallel_emulation: true, ..qemu() };
        assert_eq!(accelerator(&blueprint, &recent), "tcg,thread=multi,tb-size=128");
        blueprint.accel = Accel::Kvm;
        assert_eq!(accelerator(&blueprint, &qemu()), "kvm");
    }

    #[test]
    fn a_restore_differs_only_in_waiting_for_the_state() {
        let boot = text(arguments(&blueprint(Accel::Kvm), &qemu(), "qemu64", Origin::Boot));
        let restore = text(arguments(&blueprint(Accel::Kvm), &qemu(), "qemu64", Origin::Incoming));
        assert_eq!(restore[..boot.len()], boot);
        assert_eq!(restore[boot.len()..], ["-incoming", "defer"]);
        assert!(boot.windows(2).any(|pair| pair == ["-accel", "kvm"]));
    }

    #[test]
    fn outbound_connections_are_blocked_by_default() {
        let mut blueprint = blueprint(Accel::Tcg);
        assert!(network(&blueprint).starts_with("user,id=net0,restrict=on,"));
        blueprint.spec.outbound = true;
        assert!(network(&blueprint).starts_with("user,id=net0,restrict=off,"));
    }

    #[test]
    fn a_disk_reconnects_and_pauses_the_vm_on_errors() {
        let blueprint = Blueprint { has_disk: true, ..blueprint(Accel::Tcg) };
        let line = text(arguments(&blueprint, &qemu(), "qemu64", Origin::Boot));
        let at = line.iter().rposition(|argument| argument == "-blockdev").unwrap();
        let backend: serde_json::Value = serde_json::from_str(&line[at + 1]).unwrap();
        let expected = json!({
            "driver": "nbd", "node-name": "disk0", "export": "disk0", "reconnect-delay": 31_536_000,
            "discard": "unmap", "server": { "type": "unix", "path": "disk/nbd.sock" },
        });
        assert_eq!(backend, expected);
        assert_eq!(line[at + 3], "virtio-blk-pci,drive=disk0,rerror=enospc,werror=stop");
    }
}
