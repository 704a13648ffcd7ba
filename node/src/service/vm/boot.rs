//! Boots a VM that is powered off, with its own hardware or with the configured one.

use sustain_vmdriver::{Accel, ErrorKind, MachineSpec, StartError, Vm};

use super::messages::Start;
use crate::service::types::{VmSettings, current_hardware, with_hardware};

/// The spec with the hardware and the kernel arguments that the VM has had, if those differ from the configured ones.
pub(super) fn former_machine(spec: &MachineSpec, vm: &dyn Vm) -> Option<MachineSpec> {
    let mut former = with_hardware(spec, current_hardware(vm)?);
    if let Some(kernel_args) = vm.kernel_args() {
        former.kernel_args = kernel_args;
    }
    // The accelerator that a host has chosen by itself is no setting.
    if spec.accel == Accel::Auto {
        former.accel = Accel::Auto;
    }
    // A disk never shrinks.
    let grows = spec.disk_bytes > former.disk_bytes;
    let differs = former != MachineSpec { disk_bytes: former.disk_bytes, ..spec.clone() };
    (differs || grows).then_some(former)
}

/// Powers a VM on without an operator's order. Pending hardware applies only if this host refuses the VM's own, and
/// never enlarges the disk, which could not be undone.
pub(super) fn boot_as_before(spec: &MachineSpec, vm: &mut dyn Vm) -> Result<(), StartError> {
    let Some(former) = former_machine(spec, vm) else { return vm.power_on(spec) };
    match vm.power_on(&former) {
        // Another node may have the memory.
        Err(error) if error.kind() != ErrorKind::NoMemory => {
            let mut configured = spec.clone();
            configured.disk_bytes = former.disk_bytes;
            vm.power_on(&configured).map_err(|_| error)
        }
        outcome => outcome,
    }
}

/// Powers a VM on for an operator's cold boot: with the configured hardware, or else with its own.
pub(super) fn boot_as_configured(spec: &MachineSpec, vm: &mut dyn Vm) -> Result<(), StartError> {
    let former = former_machine(spec, vm);
    vm.power_on(spec).or_else(|error| former.and_then(|former| vm.power_on(&former).ok()).ok_or(error))
}

/// Boots a VM that was restored from a cut, and leaves any other as it is.
pub(super) fn boot_if_cut(
    settings: &VmSettings,
    mut vm: Box<dyn Vm>,
) -> Result<(Box<dyn Vm>, Start), StartError> {
    if !vm.awaits_boot() {
        return Ok((vm, Start::Resumed));
    }
    boot_as_before(&settings.machine(), &mut *vm)?;
    Ok((vm, Start::Booted))
}
