//! `snapctl service check`: reports a service's requirements and cost without starting it.

use clap::Args;
use sustain_node::config::{Config, ServiceConfig};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::definition::DefinitionArgs;
use super::explain::{Explanation, explain};
use super::host::{HostReport, check_host};
use super::ls::is_registered;
use super::proposal::propose;
use crate::output::Output;
use crate::target::Selection;

/// Describe a service and check that this node can run it
///
/// Checks the configured services, or the service that the options describe, with the same validation as `service
/// add`. Starts and changes nothing. Exits with 1 if a service cannot run on this node.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Service name [default: all configured services]
    name: Option<ServiceName>,

    #[command(flatten)]
    definition: DefinitionArgs,
}

pub(super) fn run(args: CheckArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let configs = selection.load_configs()?;
    let wanted: Vec<(Config, ServiceConfig)> = if args.definition.is_given() {
        let name = args.name.ok_or_else(|| {
            Failure::new(2, "the service has no name")
                .with_hint("give one before the options, as for `service add`")
        })?;
        let proposals = propose(&args.definition, &name, configs)?;
        proposals.into_iter().map(|proposal| (proposal.config, proposal.service)).collect()
    } else {
        let mut wanted = Vec::new();
        for (_, config) in configs {
            let services = chosen(&config, args.name.as_ref())?;
            wanted.extend(services.into_iter().map(|service| (config.clone(), service)));
        }
        wanted
    };
    let mut found: Vec<Explanation> = Vec::new();
    let mut cached: Option<(ServiceConfig, HostReport)> = None;
    for (config, service) in &wanted {
        // The host check takes a second, and nodes on one machine differ only in their ports.
        let host = match cached.take() {
            Some((before, host)) if before.vm == service.vm && before.command == service.command => host,
            _ => check_host(service),
        };
        found.push(explain(config, service, &host, is_registered(config, service, output)));
        cached = Some((service.clone(), host));
    }
    output.result(&found, |found| {
        if found.is_empty() {
            return "no service is configured; `snapctl service add` adds one".to_owned();
        }
        found.iter().map(Explanation::describe).collect::<Vec<_>>().join("\n")
    })?;
    Ok(u8::from(found.iter().any(|explanation| !explanation.problems.is_empty())))
}

fn chosen(config: &Config, name: Option<&ServiceName>) -> Result<Vec<ServiceConfig>, Failure> {
    let wanted = |service: &&ServiceConfig| name.is_none_or(|name| service.name == *name);
    let services: Vec<ServiceConfig> = config.services.iter().filter(wanted).cloned().collect();
    match name {
        Some(name) if services.is_empty() => {
            Err(Failure::new(10, format!("no service {name} is configured"))
                .with_hint("describe it with the options of `service add`, or see `service ls`"))
        }
        _ => Ok(services),
    }
}
