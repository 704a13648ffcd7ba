//! The values `common` and `portable` of the option `--cpu`.

use sustain_node::config::ServiceSpec;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, Warned};
use sustain_proto::human::escaped;
use sustain_vmdriver::CommonCpu;

use crate::client::Client;
use crate::output::Output;

/// The name of the default model, which has the defences of the nodes' processors.
pub(super) const PORTABLE: &str = "portable";

/// Replaces the model `common` or `portable` by the one that it stands for now. Flags after the name stay.
pub(super) fn resolve(spec: &mut ServiceSpec, client: &Client, output: &Output) -> Result<(), Failure> {
    let given = spec.hardware.cpu.as_deref().unwrap_or_default();
    let (name, flags) = given.split_at(given.find(',').unwrap_or(given.len()));
    if !matches!(name, "common" | PORTABLE) || spec.service.vm.is_none() {
        return Ok(());
    }
    let Warned { result, warnings } = client.post(routes::COMMON_CPU, spec)?;
    for warning in warnings {
        output.message(&format!("warning: {}", escaped(&warning)));
    }
    if name == "common" && !output.is_json() {
        output.message(&format!("the nodes' CPUs have in common: {}", result.features.join(" ")));
    }
    spec.hardware.cpu = Some(result.model + flags);
    Ok(())
}

/// Chooses the default model anew if the accelerator changes, because only KVM has the hosts' defences.
pub(super) fn follow_accelerator(spec: &mut ServiceSpec, old: &ServiceSpec) {
    let accel = |spec: &ServiceSpec| spec.service.vm.as_ref().map(|vm| vm.accel);
    let common = spec.hardware.cpu.as_deref().and_then(CommonCpu::parse);
    let is_portable = !spec.is_cpu_chosen && common.is_some_and(|cpu| cpu == cpu.portable());
    if accel(spec) != accel(old) && (is_portable || spec.settings().has_plain_default_cpu()) {
        spec.hardware.cpu = Some(PORTABLE.to_owned());
    }
}

/// Suggests the option for a new VM whose model was not chosen.
pub(super) fn suggest(spec: &ServiceSpec, output: &Output) {
    if spec.service.vm.is_some() && !output.is_json() {
        output.message(&format!(
            "hint: the default CPU model is slow and lacks AVX; `--cpu common` takes what all nodes have, also later \
             with `snapctl service set {} --cpu common`",
            spec.service.name
        ));
    }
}
