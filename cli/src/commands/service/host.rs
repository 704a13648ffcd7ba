//! Checks whether this machine can run a service and whether its ports are free.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_node::config::ServiceSettings;
use sustain_node::{driver_of, tracking_warning};
use sustain_proto::human::counted;
use sustain_vmdriver::{Accel, CheckError, CheckReport, QemuDriver, VmDriver, inspect_image};

/// The result of the host check, which applies to all nodes on this machine.
#[derive(Debug, Clone, Default)]
pub(super) struct HostReport {
    /// How this machine can run the service. `None` if it cannot.
    pub(super) report: Option<CheckReport>,
    /// Problems that prevent the service from running.
    pub(super) problems: Vec<String>,
    /// Caveats that do not prevent it from running.
    pub(super) warnings: Vec<String>,
}

/// Checks whether this machine can run `service`.
pub(super) fn check_host(service: &ServiceSettings) -> HostReport {
    let mut view = HostReport::default();
    let vm = service.vm.as_ref();
    // The boot files of a created service are in its snapshots.
    let files = vm.filter(|_| !service.is_created);
    view.problems.extend(files.and_then(|vm| check_kernel(vm.kernel.as_deref()?)));
    let disk = files.and_then(|vm| inspect_image(vm.disk.as_deref()?).err());
    view.problems.extend(disk.as_ref().map(|error| error_chain(error)));
    if let Some(warning) = files.and_then(|vm| crate::image_lock::warning(vm.disk.as_deref()?)) {
        view.warnings.push(format!("{warning}; shut that VM down before the service first starts"));
    }
    let vms: Arc<dyn VmDriver> = Arc::new(QemuDriver::default());
    match driver_of(service, &vms).check(&service.machine()) {
        Ok(mut report) => {
            report.boot_problem.take_if(|_| service.is_created);
            // A bad image was already reported above.
            view.problems.extend(report.boot_problem.clone().filter(|_| disk.is_none()));
            view.report = Some(report);
        }
        // Already reported above.
        Err(CheckError::GuestFile { what: "disk", .. }) if disk.is_some() => {}
        Err(error) => view.problems.push(error_chain(&error)),
    }
    let tracking = view.report.as_ref().and_then(|report| report.tracking.clone());
    view.warnings.extend(tracking_warning(service, tracking.as_ref()));
    let accel = view.report.as_ref().map(|report| report.accel);
    if (vm.map(|vm| vm.accel), accel) == (Some(Accel::Auto), Some(Accel::Tcg)) {
        view.warnings.push(format!("{}: the guest is emulated, many times slower", why_no_kvm()));
    }
    let cores = std::thread::available_parallelism().map_or(u32::MAX, |cores| cores.get() as u32);
    if let Some(vm) = vm.filter(|vm| vm.cpus > cores) {
        let here = counted(cores.into(), "core", "cores");
        view.warnings.push(format!(
            "the guest's {} virtual CPUs share {here} on this machine, which slows it down",
            vm.cpus
        ));
    }
    view
}

fn why_no_kvm() -> &'static str {
    match std::fs::File::options().read(true).write(true).open("/dev/kvm").map_err(|error| error.kind()) {
        Ok(_) => "/dev/kvm opens but cannot run a guest (is this a VM without nested virtualisation?)",
        Err(ErrorKind::PermissionDenied) => {
            "this user cannot open /dev/kvm (add it to the group kvm: `adduser USER kvm`)"
        }
        Err(_) => {
            "there is no usable /dev/kvm (disabled in the firmware, or module kvm_intel or kvm_amd not \
             loaded)"
        }
    }
}

/// The state of an unused port.
pub(super) const FREE: &str = "free";

/// Returns the state of a port. These strings are also JSON values, so they must not change.
pub(super) fn port_state(listen: SocketAddr, is_udp: bool) -> &'static str {
    let bound = if is_udp { UdpSocket::bind(listen).map(drop) } else { TcpListener::bind(listen).map(drop) };
    match bound.map_err(|error| error.kind()) {
        Ok(()) => FREE,
        Err(ErrorKind::AddrInUse) => "in use by another program",
        Err(ErrorKind::AddrNotAvailable) => "the address is not one of this machine's",
        Err(ErrorKind::PermissionDenied) => {
            "this user may not listen there (below 1024: CAP_NET_BIND_SERVICE)"
        }
        Err(_) => "can't be listened on",
    }
}

/// Offset of the magic number in an x86 kernel image: `header` in Linux's `Documentation/arch/x86/boot.rst`.
const MAGIC_OFFSET: u64 = 0x202;
const MAGIC: &[u8; 4] = b"HdrS";

/// An uncompressed kernel, which QEMU can also boot if it has a suitable entry point.
const ELF_MAGIC: &[u8; 4] = b"\x7fELF";

/// Returns a problem if the file is not a kernel. Other checks report unreadable files.
pub(super) fn check_kernel(path: &Path) -> Option<String> {
    let file = File::open(path).ok().filter(|file| file.metadata().is_ok_and(|found| found.is_file()))?;
    let has = |magic: &[u8; 4], at: u64| {
        let mut found = [0; 4];
        file.read_exact_at(&mut found, at).is_ok() && found == *magic
    };
    if has(MAGIC, MAGIC_OFFSET) || has(ELF_MAGIC, 0) {
        return None;
    }
    Some(format!("{} is not a Linux kernel for x86 (no `HdrS` at 0x202)", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `service check` accepted an empty file and a text file.
    #[test]
    fn only_kernel_images_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kernel");
        let check = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            check_kernel(&path)
        };
        assert!(check(b"").unwrap().contains("not a Linux kernel"));
        assert!(check(&[b'x'; 4_096]).is_some());
        let mut image = vec![0; 0x206];
        image[0x202..].copy_from_slice(b"HdrS");
        assert_eq!(check(&image), None);
        assert!(check(&image[..0x205]).is_some(), "truncated");
        assert_eq!(check(b"\x7fELF and so on"), None);
        assert_eq!(check_kernel(Path::new("/nowhere/vmlinuz")), None, "another check reports missing files");
    }
}
