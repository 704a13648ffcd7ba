//! `snapctl service rm`: removes a service from node configurations.

use clap::Args;
use serde_json::json;
use sustain_base::error_chain;
use sustain_failover::Role;
use sustain_node::config::{Config, remove_service, save};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::ls::{created_services, daemon_status};
use super::proposal::edit_failure;
use crate::output::Output;
use crate::target::{Selection, read_config};

/// Remove a service from node configurations, keeping its snapshots
///
/// Fails if the service is running on one of these nodes, unless --force is given. Restart running nodes to apply the
/// change.
#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Service name
    name: ServiceName,

    /// Remove the service even if it is running; it stops when the node restarts
    #[arg(long)]
    force: bool,
}

pub(super) fn run(args: RmArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let configs = selection.load_configs()?;
    let mut texts = Vec::new();
    for (path, config) in &configs {
        let is_in_file = config.services.iter().any(|service| service.name == args.name);
        if !is_in_file && created_services(config).iter().any(|view| view.service == args.name) {
            return Err(Failure::new(
                exit::USAGE,
                format!("{} is defined in the cluster, not in a configuration", args.name),
            )
            .with_hint(format!("`snapctl service delete {}` deletes it on all nodes", args.name)));
        }
        let text = read_config(path)?;
        texts.push(remove_service(&text, path, &args.name).map_err(|error| edit_failure(&error))?);
        if !args.force && runs_here(config, &args.name)? {
            let node = &config.name;
            return Err(Failure::new(exit::BUSY, format!("service {} runs on node {node}", args.name))
                .with_hint("stop the node first, or give --force"));
        }
    }
    for (number, ((path, _), text)) in configs.iter().zip(&texts).enumerate() {
        save(path, text).map_err(|error| {
            let code = if number == 0 { exit::FAILURE } else { exit::PARTIAL };
            let failure = Failure::new(code, error_chain(&error));
            failure.with_hint(format!(
                "the service was removed from {number} of {} configurations",
                configs.len()
            ))
        })?;
    }
    let stores: Vec<_> = configs.iter().map(|(_, config)| config.store.clone()).collect();
    let value = json!({
        "service": args.name,
        "configs": configs.iter().map(|(path, _)| path).collect::<Vec<_>>(),
        "snapshots_kept_in": stores,
    });
    output.result(&value, |_| {
        let mut text = String::new();
        for (path, config) in &configs {
            let (path, store) = (path.display(), config.store.display());
            text.push_str(&format!("removed from {path}; its snapshots stay in {store}\n"));
        }
        text.push_str(
            "restart the node if it is running, and repeat this on the other nodes\n\
             the snapshots of a single service cannot be deleted yet; if a store holds nothing else, stop its node \
             and remove its directory\n",
        );
        text
    })?;
    Ok(exit::SUCCESS)
}

fn runs_here(config: &Config, name: &ServiceName) -> Result<bool, Failure> {
    let Some(status) = daemon_status(config)? else { return Ok(false) };
    let runs = |role: Role| !matches!(role, Role::Candidate | Role::Electing);
    Ok(status.service(name).is_some_and(|it| runs(it.status.role) || it.status.vm_pid.is_some()))
}
