//! `snapctl service ls`: lists the configured services.

use clap::Args;
use serde::Serialize;
use sustain_node::admin::NodeStatus;
use sustain_node::config::{Config, DriverKind, ForwardConfig, ServiceConfig, ServiceType};
use sustain_node::logic::Role;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::client::Client;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// List the services in a node's configuration
///
/// If the node is running, also shows its role for each service.
#[derive(Debug, Args)]
pub(crate) struct LsArgs {}

#[derive(Debug, Serialize)]
struct Row {
    service: ServiceName,
    #[serde(rename = "type")]
    kind: ServiceType,
    driver: DriverKind,
    memory_bytes: Option<u64>,
    disk: Option<std::path::PathBuf>,
    command_folder: Option<std::path::PathBuf>,
    forwards: Vec<ForwardConfig>,
    first_server: String,
    /// `None` if no daemon responds or it does not know the service yet.
    role: Option<Role>,
}

/// Returns the daemon's status, or `None` if it is not running. Fails if it runs but does not respond.
pub(super) fn daemon_status(config: &Config) -> Result<Option<NodeStatus>, Failure> {
    let client = Client::new(config.admin_socket.clone());
    match client.get("/v1/status") {
        Ok(status) => Ok(Some(status)),
        Err(failure) if client.is_listening() => Err(failure),
        Err(_) => Ok(None),
    }
}

/// Like [`daemon_status`], but turns a failure into a warning.
fn daemon_status_or_warn(config: &Config, output: &Output) -> Option<NodeStatus> {
    daemon_status(config).unwrap_or_else(|failure| {
        output.message(&format!("warning: {}", failure.error));
        None
    })
}

/// Whether the node's daemon already runs with this service, and therefore holds its ports.
pub(super) fn is_registered(config: &Config, service: &ServiceConfig, output: &Output) -> bool {
    let status = daemon_status_or_warn(config, output);
    status.is_some_and(|status| status.services.iter().any(|known| known.service == service.name))
}

pub(super) fn run(_args: LsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (_, config) = selection.load_config()?;
    let status = daemon_status_or_warn(&config, output);
    let role = |service: &ServiceConfig| {
        let services = status.iter().flat_map(|status| &status.services);
        services.filter(|known| known.service == service.name).map(|known| known.role).next()
    };
    let row = |service: &ServiceConfig| Row {
        service: service.name.clone(),
        kind: service.kind,
        driver: service.driver,
        memory_bytes: service.vm.as_ref().map(|vm| vm.memory.get()),
        disk: service.vm.as_ref().and_then(|vm| vm.disk.clone()),
        command_folder: service.command.as_ref().map(|command| command.folder.clone()),
        forwards: service.forwards.clone(),
        first_server: service.first_server.clone(),
        role: role(service),
    };
    let rows: Vec<Row> = config.services.iter().map(row).collect();
    output.result(&rows, |rows| describe(rows))?;
    Ok(0)
}

fn describe(rows: &[Row]) -> String {
    if rows.is_empty() {
        return "no service is configured; `snapctl service add` adds one".to_owned();
    }
    let header = ["service", "type", "driver", "memory", "runs", "forwards", "first primary", "role here"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    let none = || "-".to_owned();
    for row in rows {
        let runs = row.disk.as_ref().or(row.command_folder.as_ref());
        let forwards: Vec<String> = row
            .forwards
            .iter()
            .map(|forward| format!("{} to {}", forward.listen, forward.guest_port))
            .collect();
        table.push(vec![
            row.service.to_string(),
            row.kind.to_string(),
            row.driver.as_str().to_owned(),
            row.memory_bytes.map_or_else(none, text::bytes),
            runs.map_or_else(|| "a kernel".to_owned(), |path| path.display().to_string()),
            if forwards.is_empty() { none() } else { forwards.join(", ") },
            row.first_server.clone(),
            row.role.map_or_else(none, |role| text::role(role).to_owned()),
        ]);
    }
    text::table(&table)
}
