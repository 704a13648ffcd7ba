//! Boots a VM that was restored without its memory.

use sustain_vmdriver::{MachineSpec, StartError, Vm};

use super::messages::Start;
use crate::service::types::{VmSettings, current_hardware, with_hardware};

/// Whether `spec` would change the hardware of a VM that `current` describes. A disk never shrinks.
pub(super) fn has_other_hardware(spec: &MachineSpec, current: &MachineSpec) -> bool {
    spec.vm != current.vm || spec.disk_bytes > current.disk_bytes
}

/// Powers on a VM that was restored without its memory: with the configured hardware, or else with its own.
pub(super) fn boot_disk(settings: &VmSettings, mut vm: Box<dyn Vm>) -> Result<Box<dyn Vm>, StartError> {
    let spec = &settings.machine();
    let saved = current_hardware(&*vm)
        .map(|hardware| with_hardware(spec, hardware))
        .filter(|saved| has_other_hardware(spec, saved));
    vm.power_on(spec).or_else(|error| saved.and_then(|saved| vm.power_on(&saved).ok()).ok_or(error))?;
    Ok(vm)
}

/// Boots a VM that was restored from a cut, and leaves any other as it is.
pub(super) fn boot_if_cut(
    settings: &VmSettings,
    vm: Box<dyn Vm>,
) -> Result<(Box<dyn Vm>, Start), StartError> {
    if vm.awaits_boot() { Ok((boot_disk(settings, vm)?, Start::Booted)) } else { Ok((vm, Start::Resumed)) }
}
