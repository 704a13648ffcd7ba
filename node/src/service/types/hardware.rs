//! Converts between the VM driver's descriptions of hardware and the one that nodes exchange.

use sustain_proto::wire::Hardware;
use sustain_vmdriver::{MachineSpec, Vm};

/// The hardware that a spec boots with.
pub(crate) fn hardware_of(spec: &MachineSpec) -> Hardware {
    let (cpu, machine) = (spec.vm.cpu.clone(), spec.vm.machine.clone());
    Hardware {
        memory_bytes: spec.vm.memory_bytes,
        cpus: spec.vm.cpus,
        cpu,
        machine,
        disk_bytes: spec.disk_bytes,
    }
}

/// The hardware that a VM has, if its driver has such a notion.
pub(crate) fn current_hardware(vm: &dyn Vm) -> Option<Hardware> {
    let sustain_vmdriver::Hardware { memory_bytes, cpus, cpu, machine, disk_bytes, .. } = vm.hardware()?;
    Some(Hardware { memory_bytes, cpus, cpu, machine, disk_bytes })
}

/// A spec with other hardware.
pub(crate) fn with_hardware(spec: &MachineSpec, hardware: Hardware) -> MachineSpec {
    let mut spec = spec.clone();
    Hardware {
        memory_bytes: spec.vm.memory_bytes,
        cpus: spec.vm.cpus,
        cpu: spec.vm.cpu,
        machine: spec.vm.machine,
        disk_bytes: spec.disk_bytes,
    } = hardware;
    spec
}
