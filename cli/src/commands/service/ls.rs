//! `snapctl service ls`: lists the services.

use std::num::NonZeroU16;

use clap::Args;
use serde::Serialize;
use sustain_failover::Role;
use sustain_node::admin::services::ServiceView;
use sustain_node::config::{
    ClientAddresses, Config, DriverKind, DurabilityMode, ForwardConfig, ServiceConfig, ServiceSettings,
    ServiceType, UdpForward,
};
use sustain_node::definitions::{Conflict, State};
use sustain_node::operations::Failure;
use sustain_node::{NodeReport, exit, routes};
use sustain_proto::ServiceName;

use super::hostnames::is_shared;
use crate::client::Client;
use crate::commands::status;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// List the services
///
/// Lists the services in the node's configuration. If the node is running, also lists the created and deleted ones,
/// with each service's state, pending changes and edit conflicts. --json includes all settings.
#[derive(Debug, Args)]
pub(crate) struct LsArgs {}

#[derive(Debug, Serialize)]
struct Row {
    service: ServiceName,
    #[serde(rename = "type")]
    kind: ServiceType,
    durability: DurabilityMode,
    driver: DriverKind,
    memory_bytes: Option<u64>,
    disk: Option<std::path::PathBuf>,
    command_folder: Option<std::path::PathBuf>,
    /// The TCP ports.
    forwards: Vec<ForwardConfig>,
    udp_forwards: Vec<UdpForward>,
    client_addresses: ClientAddresses,
    /// The guest's TCP ports that get a PROXY header.
    proxy_protocol: Vec<NonZeroU16>,
    max_connections: usize,
    first_server: String,
    /// `None` if no daemon responds or it does not know the service yet.
    role: Option<Role>,
    /// `running`, `stopped`, `deleted` and so on; `None` as for the role.
    state: Option<&'static str>,
    /// Whether the cluster defines it, and not the configuration.
    created: bool,
    /// The version of its definition.
    version: Option<u64>,
    conflicts: Vec<Conflict>,
    cpus: Option<u32>,
    disk_bytes: Option<u64>,
    notes: Vec<String>,
    settings: ServiceSettings,
}

/// Returns the daemon's status, or `None` if it is not running. Fails if it runs but does not respond.
pub(super) fn daemon_status(config: &Config) -> Result<Option<NodeReport>, Failure> {
    let client = Client::new(config.admin_socket.clone());
    match client.status() {
        Ok(status) => Ok(Some(status)),
        Err(failure) if client.is_listening() => Err(failure),
        Err(_) => Ok(None),
    }
}

/// Turns a failure into a warning.
fn or_warn<T>(outcome: Result<Option<T>, Failure>, output: &Output) -> Option<T> {
    outcome.unwrap_or_else(|failure| {
        output.message(&format!("warning: {}", failure.error));
        None
    })
}

/// Whether the node's daemon already runs with this service, and therefore holds its ports.
pub(super) fn is_registered(config: &Config, service: &ServiceConfig, output: &Output) -> bool {
    let status = or_warn(daemon_status(config), output);
    status.is_some_and(|status| status.service(&service.name).is_some())
}

/// The services that a daemon knows.
pub(crate) fn views(client: &Client) -> Result<Vec<ServiceView>, Failure> {
    client.get(routes::SERVICES)
}

/// The services that the cluster defines, deleted ones included, if the node is running.
pub(super) fn created_services(config: &Config) -> Vec<ServiceView> {
    let mut views = views(&Client::new(config.admin_socket.clone())).unwrap_or_default();
    views.retain(|view| view.definition.is_some());
    views
}

/// When a deleted service is purged, such as `in 6 d 23 h`.
pub(super) fn purge_time(purge_ms: u64) -> String {
    format!("in {}", text::millis(purge_ms.saturating_sub(sustain_node::clock::wall_ms())))
}

/// What `status` and `service ls` say about a service besides its row.
pub(crate) fn definition_notes(view: &ServiceView) -> Vec<String> {
    let name = &view.service;
    let state = view.definition.as_ref().and_then(|definition| match definition.state {
        State::Deleted { purge_ms } => Some(format!(
            "deleted; `snapctl service undelete {name}` resumes it until it is purged {}",
            purge_time(purge_ms)
        )),
        _ if !definition.has_key => Some("this node lacks its key, so it does not run it".to_owned()),
        _ => None,
    });
    state.into_iter().chain(view.problems.iter().map(|what| format!("problem: {what}"))).collect()
}

impl Row {
    fn new(service: &ServiceSettings, view: Option<&ServiceView>, node: Option<&NodeReport>) -> Self {
        let report = node.and_then(|node| node.service(&service.name));
        let definition = view.and_then(|view| view.definition.clone());
        let state = match &definition {
            Some(definition) if definition.state != State::Active => Some("deleted"),
            _ => report.map(status::state),
        };
        let mut notes = view.map(definition_notes).unwrap_or_default();
        notes.extend(report.and_then(status::pending_restart));
        if !service.options.hostnames.is_empty() {
            notes.push(format!("hostnames: {}", service.options.hostnames.join(", ")));
        }
        Self {
            service: service.name.clone(),
            kind: service.kind,
            durability: service.durability(),
            driver: service.driver,
            memory_bytes: service.vm.as_ref().map(|vm| vm.memory.get()),
            cpus: service.vm.as_ref().map(|vm| vm.cpus),
            disk: service.vm.as_ref().filter(|_| !service.is_created).and_then(|vm| vm.disk.clone()),
            disk_bytes: service.hardware.disk_size.map(|size| size.get()),
            command_folder: service.command.as_ref().map(|command| command.folder.clone()),
            forwards: service.forwards.clone(),
            udp_forwards: service.udp_forwards().to_vec(),
            client_addresses: service.client_addresses(),
            proxy_protocol: service.options.proxy_protocol.clone(),
            max_connections: service.max_connections(),
            first_server: service.first_server.clone(),
            role: report.map(|report| report.status.role),
            state,
            created: service.is_created,
            version: definition.as_ref().map(|definition| definition.version),
            conflicts: definition.map(|definition| definition.conflicts).unwrap_or_default(),
            notes,
            settings: service.clone(),
        }
    }
}

pub(super) fn run(_args: LsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (_, config) = selection.load_config()?;
    let node = or_warn(daemon_status(&config), output);
    let views = if node.is_some() { views(&Client::new(config.admin_socket.clone()))? } else { Vec::new() };
    let view_of =
        |name: &ServiceName| views.iter().find(|view| view.service == *name && view.definition.is_none());
    let in_file =
        config.file_services().into_iter().map(|it| Row::new(&it, view_of(&it.name), node.as_ref()));
    let mut rows: Vec<Row> = in_file.collect();
    for view in views.iter().filter(|view| view.definition.is_some()) {
        match &view.settings {
            Some(settings) => rows.push(Row::new(settings, Some(view), node.as_ref())),
            None => {
                output.message(&format!("warning: this node cannot read the definition of {}", view.service))
            }
        }
    }
    output.result(&rows, |rows| describe(rows, node.is_some()))?;
    Ok(exit::SUCCESS)
}

fn describe(rows: &[Row], is_running: bool) -> String {
    let caveat =
        if is_running { "" } else { "the node is not running, so created services are not listed\n" };
    if rows.is_empty() {
        return format!("no service is configured; `snapctl service create` creates one\n{caveat}");
    }
    let header = [
        "service",
        "type",
        "durability",
        "driver",
        "memory",
        "runs",
        "forwards",
        "client addresses",
        "first primary",
        "role here",
        "state",
        "defined in",
    ];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    let none = || "-".to_owned();
    for row in rows {
        let runs = row.disk.as_ref().or(row.command_folder.as_ref()).map(|path| path.display().to_string());
        let runs = runs.or_else(|| Some(format!("a disk of {}", text::bytes(row.disk_bytes?))));
        let tcp = row.forwards.iter().map(|forward| {
            let header = if row.proxy_protocol.contains(&forward.guest_port) { " (PROXY)" } else { "" };
            let shared = if is_shared(&row.settings, forward.listen) { " (shared)" } else { "" };
            format!("{} to {}{shared}{header}", forward.listen, forward.guest_port)
        });
        let udp = row.udp_forwards.iter().map(|it| format!("{} to {}/udp", it.listen, it.guest_port));
        let forwards: Vec<String> = tcp.chain(udp).collect();
        table.push(vec![
            row.service.to_string(),
            row.kind.to_string(),
            row.durability.to_string(),
            row.driver.as_str().to_owned(),
            row.memory_bytes.map_or_else(none, text::bytes),
            runs.unwrap_or_else(|| "a kernel".to_owned()),
            if forwards.is_empty() { none() } else { forwards.join(", ") },
            row.client_addresses.to_string(),
            row.first_server.clone(),
            row.role.map_or_else(none, |role| text::role(role).to_owned()),
            row.state.map_or_else(none, str::to_owned),
            if row.created { "cluster" } else { "file" }.to_owned(),
        ]);
    }
    let notes = rows.iter().flat_map(|row| row.notes.iter().map(|note| format!("{}: {note}\n", row.service)));
    text::table(&table) + &notes.collect::<String>() + caveat
}
