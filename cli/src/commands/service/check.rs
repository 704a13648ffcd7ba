//! `snapctl service check`: reports a service's requirements and cost without starting it.

use clap::Args;
use sustain_node::admin::services::ServiceView;
use sustain_node::config::{Config, ServiceSettings};
use sustain_node::definitions::State;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::definition::DefinitionArgs;
use super::explain::{Explanation, explain};
use super::host::{HostReport, check_host};
use super::ls::{created_services, is_registered};
use super::proposal::propose;
use crate::output::Output;
use crate::target::Selection;

/// Describe a service and check that this node can run it
///
/// Checks the configured services, or the service that the options describe, with the same validation as `service
/// add`. Starts and changes nothing. Exits with 1 if a service cannot run on this node.
///
/// With several --config, it warns if the files differ in a setting that must be equal on all nodes, such as the
/// durability.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Service name [default: all configured services]
    name: Option<ServiceName>,

    #[command(flatten)]
    definition: DefinitionArgs,
}

pub(super) fn run(args: CheckArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let wanted: Vec<(Config, ServiceSettings)> = if args.definition.is_given() {
        let name = args.name.ok_or_else(|| {
            Failure::new(exit::USAGE, "the service has no name")
                .with_hint("give one before the options, as for `service add`")
        })?;
        let proposals = propose(&args.definition, &name, selection.load_configs()?)?;
        proposals.into_iter().map(|proposal| (proposal.config, proposal.service)).collect()
    } else {
        let mut wanted = Vec::new();
        for (_, config) in selection.load_configs()? {
            let services = chosen(&config, args.name.as_ref())?;
            wanted.extend(services.into_iter().map(|service| (config.clone(), service)));
        }
        wanted
    };
    let mut found: Vec<Explanation> = Vec::new();
    let mut cached: Option<(ServiceSettings, HostReport)> = None;
    for (config, service) in &wanted {
        // The host check takes a second, and nodes on one machine differ only in their ports.
        let host = match cached.take() {
            Some((before, host))
                if (&before.vm, &before.hardware, &before.command)
                    == (&service.vm, &service.hardware, &service.command) =>
            {
                host
            }
            _ => check_host(service),
        };
        let mut explanation = explain(config, service, &host, is_registered(config, service, output));
        explanation.warnings.extend(difference(config, service, &wanted));
        found.push(explanation);
        cached = Some((service.clone(), host));
    }
    output.result(&found, |found| {
        if found.is_empty() {
            return "no service is configured; `snapctl service create` creates one".to_owned();
        }
        found.iter().map(Explanation::describe).collect::<Vec<_>>().join("\n")
    })?;
    let has_problems = found.iter().any(|explanation| !explanation.problems.is_empty());
    Ok(if has_problems { exit::FAILURE } else { exit::SUCCESS })
}

/// How a service differs from its definition in the first configuration of its cluster that has it.
fn difference(
    config: &Config,
    service: &ServiceSettings,
    all: &[(Config, ServiceSettings)],
) -> Option<String> {
    let (node, first) =
        all.iter().find(|(node, it)| node.cluster == config.cluster && it.name == service.name)?;
    let what = service.difference_from(first)?;
    Some(format!("its definition differs from that on {}: {what}", node.name))
}

fn chosen(config: &Config, name: Option<&ServiceName>) -> Result<Vec<ServiceSettings>, Failure> {
    let wanted = |service: &ServiceSettings| name.is_none_or(|name| service.name == *name);
    let is_active = |view: &ServiceView| view.definition.as_ref().is_some_and(|it| it.state == State::Active);
    let created = created_services(config).into_iter().filter(is_active).filter_map(|view| view.settings);
    let services: Vec<ServiceSettings> =
        config.file_services().into_iter().chain(created).filter(wanted).collect();
    match name {
        Some(name) if services.is_empty() => {
            Err(Failure::new(exit::NOT_FOUND, format!("no service {name} is configured"))
                .with_hint("describe it with the options of `service add`, or see `service ls`"))
        }
        _ => Ok(services),
    }
}
