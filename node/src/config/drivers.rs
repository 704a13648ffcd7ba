//! Translates a service's configuration into its driver and VM specification.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::Manifest;
use sustain_vmdriver::{
    CommandDriver, CommandSettings, DiskSpec, MachineSpec, PortForward, VmDriver, limits,
};

use crate::config::forwards::distinct_guest_ports;
use crate::config::{ClientAddresses, Defaults, ResolvedService, ServiceConfig};

/// The service's driver: `vms`, or a new command driver for its programs.
#[must_use]
pub fn driver_of(service: &ServiceConfig, vms: &Arc<dyn VmDriver>) -> Arc<dyn VmDriver> {
    let Some(command) = &service.command else { return vms.clone() };
    Arc::new(CommandDriver::new(CommandSettings {
        folder: command.folder.clone(),
        snapshot_timeout: Duration::from_millis(command.snapshot_timeout.as_millis()),
        start_timeout: Duration::from_millis(command.start_timeout.as_millis()),
        alive_interval: limits::COMMAND_ALIVE_INTERVAL,
    }))
}

/// The VM that the keys of [`ServiceConfig`] describe.
pub(super) fn basic_machine_of(service: &ServiceConfig) -> MachineSpec {
    let mut spec = MachineSpec::new(service.name.clone());
    if let Some(vm) = &service.vm {
        spec.kernel = vm.kernel.clone();
        spec.disk = vm.disk.clone().map(|image| DiskSpec { image });
        spec.memory_bytes = vm.memory.get();
        spec.cpus = vm.cpus;
        spec.initramfs = vm.initramfs.clone();
        spec.accel = vm.accel;
        spec.outbound = vm.outbound;
        if let Some(arguments) = &vm.kernel_args {
            spec.kernel_args = arguments.clone();
        }
    }
    spec.forwards = distinct_guest_ports(service).into_iter().map(loopback_forward).collect();
    spec
}

/// Port 0 selects a free port, so that any number of nodes can share a machine.
fn loopback_forward(guest_port: u16) -> PortForward {
    PortForward { host: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), guest_port }
}

/// The specification that the service's driver runs.
pub(crate) fn machine_of(service: &ResolvedService) -> MachineSpec {
    let mut machine = basic_machine_of(service);
    if service.compose {
        machine.report_port = Some(super::compose::STATUS_PORT.get());
    }
    for port in machine.report_port.into_iter().chain(service.probe_port().map(u16::from)) {
        if machine.forwards.iter().all(|forward| forward.guest_port != port) {
            machine.forwards.push(loopback_forward(port));
        }
    }
    machine.firmware = service.firmware.unwrap_or_default();
    machine.seed = service.cloud_init_seed.clone();
    machine.has_panic_device = service.auto_reboot;
    let network = service.network();
    machine.lan_mac = network.lan_mac();
    machine.lan_interface = network.lan_interface().map(str::to_owned);
    machine.iso = service.iso.clone();
    machine.disk_bytes = service.disk_size.map(|size| size.get());
    machine.self_contained = service.is_self_contained();
    if service.defaults == Defaults::Current {
        machine.reach = service.reach;
    }
    if let Some(cpu) = &service.cpu {
        machine.cpu.clone_from(cpu);
    }
    if let Some(name) = &service.machine {
        machine.machine.clone_from(name);
    }
    machine
}

/// The settings of the service's gateway, if it has one.
pub(crate) fn gateway_of(service: &ResolvedService) -> sustain_gateway::Settings {
    let mut settings = sustain_gateway::Settings::default();
    settings.has_real_addresses = service.client_addresses == ClientAddresses::Real;
    settings.tcp_ports = distinct_guest_ports(service);
    settings.udp_ports = service.udp_forwards.iter().map(|forward| forward.guest_port.get()).collect();
    settings.connections_max = service.max_connections;
    settings.grace_ms = settings.grace_ms.max(service.hold.as_millis());
    settings
}

/// Returns an error message if `driver` cannot have taken this snapshot, which means that files were pushed under the
/// service's name before the service was added.
#[must_use]
pub fn of_pushed_files(driver: &dyn VmDriver, manifest: &Manifest) -> Option<String> {
    let has = |name: &str| manifest.regions.iter().any(|region| region.name.as_str() == name);
    if driver.regions().iter().all(|name| has(name)) {
        return None;
    }
    let names: Vec<&str> = manifest.regions.iter().map(|region| region.name.as_str()).collect();
    let (service, seq, names) = (&manifest.service, manifest.seq, names.join(", "));
    Some(format!(
        "the newest snapshot of {service} is not from a VM, because files were pushed under this name (snapshot \
         {seq}, of {names}): the service needs another name"
    ))
}

#[cfg(test)]
mod tests {
    use sustain_store::{NoProgress, Store, StoreOptions};
    use sustain_vmdriver::QemuDriver;

    use super::*;
    use crate::ops::operations::{PushFiles, RegionFile, from_newest, push};

    /// Regression: adding a service under the name of pushed files only reported a missing region.
    #[test]
    fn pushed_files_are_distinguished_from_vm_snapshots() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, "state").unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&folder.path().join("store"), options).unwrap();
        let problem = |driver: &dyn VmDriver, names: &[&str]| {
            let region =
                |name: &&str| RegionFile { name: name.parse().unwrap(), path: path.clone(), changed: None };
            let regions: Vec<RegionFile> = names.iter().map(region).collect();
            let service = "notes".parse().unwrap();
            let files = PushFiles { service: &service, regions: &regions, since: None };
            let lineage = from_newest(sustain_proto::NodeId::from_bytes([1; 32]));
            let pushed = push(&store, &files, &lineage, &NoProgress).unwrap();
            of_pushed_files(driver, &store.manifest(pushed.report.snapshot).unwrap().0)
        };
        let qemu = QemuDriver::default();
        let what = problem(&qemu, &["ram", "disk0"]).unwrap();
        assert!(what.contains("notes") && what.contains("(snapshot 1, of ram, disk0)"), "{what}");
        assert_eq!(problem(&qemu, &["ram", "device"]), None);
        assert_eq!(problem(&qemu, &["ram", "device", "disk0"]), None);
        let programs = CommandDriver::new(CommandSettings {
            folder: folder.path().to_owned(),
            snapshot_timeout: Duration::ZERO,
            start_timeout: Duration::ZERO,
            alive_interval: Duration::ZERO,
        });
        assert_eq!(problem(&programs, &["notes"]), None, "the command driver allows any region names");
    }
}
