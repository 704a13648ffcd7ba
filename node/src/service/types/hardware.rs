//! Converts between the VM driver's descriptions of hardware and the one that nodes exchange.

use sustain_proto::wire::Hardware;
use sustain_vmdriver::{Accel, MachineSpec, Vm};

/// The hardware that a spec boots with.
pub(crate) fn hardware_of(spec: &MachineSpec) -> Hardware {
    let (cpu, machine) = (spec.cpu.clone(), spec.machine.clone());
    Hardware {
        memory_bytes: spec.memory_bytes,
        cpus: spec.cpus,
        cpu,
        machine,
        disk_bytes: spec.disk_bytes,
        uses_kvm: uses_kvm(spec.accel),
    }
}

fn uses_kvm(accel: Accel) -> Option<bool> {
    (accel != Accel::Auto).then_some(accel == Accel::Kvm)
}

/// The hardware that a VM has, if its driver has such a notion.
pub(crate) fn current_hardware(vm: &dyn Vm) -> Option<Hardware> {
    let sustain_vmdriver::Hardware { memory_bytes, cpus, cpu, machine, disk_bytes, accel, .. } =
        vm.hardware()?;
    Some(Hardware { memory_bytes, cpus, cpu, machine, disk_bytes, uses_kvm: uses_kvm(accel) })
}

/// A spec with other hardware.
pub(crate) fn with_hardware(spec: &MachineSpec, hardware: Hardware) -> MachineSpec {
    let mut spec = spec.clone();
    spec.accel = match hardware.uses_kvm {
        None => Accel::Auto,
        Some(true) => Accel::Kvm,
        Some(false) => Accel::Tcg,
    };
    Hardware {
        memory_bytes: spec.memory_bytes,
        cpus: spec.cpus,
        cpu: spec.cpu,
        machine: spec.machine,
        disk_bytes: spec.disk_bytes,
        uses_kvm: _,
    } = hardware;
    spec
}

/// The spec with which a takeover starts a VM that has this hardware, whatever is configured for its next restart.
pub(crate) fn with_running_hardware(spec: &MachineSpec, hardware: Option<Hardware>) -> MachineSpec {
    hardware.map_or_else(|| spec.clone(), |hardware| with_hardware(spec, hardware))
}
