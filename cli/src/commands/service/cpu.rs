//! The option `--cpu common`.

use sustain_node::config::ServiceSpec;
use sustain_node::internal::routes::{self, Warned};
use sustain_node::operations::Failure;
use sustain_proto::human::escaped;

use crate::client::Client;
use crate::output::Output;

/// Replaces the model `common` by the one that the nodes have in common now. Flags after the name stay.
pub(super) fn resolve(spec: &mut ServiceSpec, client: &Client, output: &Output) -> Result<(), Failure> {
    let given = spec.hardware.cpu.as_deref().unwrap_or_default();
    let (name, flags) = given.split_at(given.find(',').unwrap_or(given.len()));
    if name != "common" || spec.service.vm.is_none() {
        return Ok(());
    }
    let Warned { result, warnings } = client.post(routes::COMMON_CPU, spec)?;
    for warning in warnings {
        output.message(&format!("warning: {}", escaped(&warning)));
    }
    if !output.is_json() {
        output.message(&format!("the nodes' CPUs have in common: {}", result.features.join(" ")));
    }
    spec.hardware.cpu = Some(result.model + flags);
    Ok(())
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
