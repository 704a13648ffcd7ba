//! `snapctl usage`: shows memory and space by node, service, container, volume and pin.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, NodeUsage};
use sustain_node::{ServiceUsage, exit};
use sustain_proto::ServiceName;
use sustain_store::PinSpace;

use super::files::space::{self, Part, PartKind};
use crate::client::Client;
use crate::compose::stage::Stager;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;
use crate::text;

/// Prints the ID and the memory of each running container, which `docker stats` would take seconds to do.
const MEMORY_SCRIPT: &str = r#"for group in /sys/fs/cgroup/docker/*/; do
    read -r bytes <"$group/memory.current" || continue
    while read -r key count; do [ "$key" != inactive_file ] || break; done <"$group/memory.stat"
    group=${group%/}
    echo "${group##*/} $((bytes - count))"
done 2>/dev/null"#;

const GUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Show memory and space by node, service, container, volume and pin
///
/// A service's space on a node is that of its present snapshot, of its history, and of its working files. A pin holds a
/// part of the history, and `unpin` frees at most what only that pin holds. Containers and volumes are measured in this
/// node's newest snapshot. The command exits with 3 if it cannot measure an application.
///
/// Example: sudo snapctl usage
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UsageArgs {
    /// Show only this service
    service: Option<ServiceName>,
}

#[derive(Serialize)]
struct Report {
    nodes: Vec<NodeUsage>,
    /// The containers, volumes and mounts of each Compose application.
    applications: BTreeMap<ServiceName, Vec<Part>>,
}

fn add_memory(parts: &mut [Part], guest: Guest, output: &Output) -> Result<(), Failure> {
    let answer =
        Stager::new(guest, output)?.ask(&["sh", "-c", MEMORY_SCRIPT], GUEST_TIMEOUT, &mut |_| Ok(()))?;
    for (id, bytes) in answer.lines().filter_map(|line| line.split_once(' ')) {
        if let Some(part) = parts.iter_mut().find(|part| part.id == id) {
            part.memory_bytes = bytes.parse().ok();
        }
    }
    Ok(())
}

impl Report {
    /// Measures the applications, and returns what has failed.
    fn add_applications(
        &mut self,
        only: Option<&ServiceName>,
        client: &Client,
        selection: &Selection,
        output: &Output,
    ) -> Result<Vec<String>, Failure> {
        let status = client.status()?;
        let mut failures = Vec::new();
        for view in client.get(routes::SERVICES)? {
            let name = view.service;
            let is_application = view.settings.is_some_and(|settings| settings.options.compose);
            let Some(service) = status.service(&name) else { continue };
            if !is_application || only.is_some_and(|only| *only != name) {
                continue;
            }
            let outcome = space::parts(&name, selection, output).and_then(|parts| {
                let parts = self.applications.entry(name.clone()).or_insert(parts);
                if super::status::state(service) != "running" {
                    return Ok(());
                }
                add_memory(parts, Guest::new(client.clone(), name.clone()), output)
            });
            failures.extend(
                outcome.err().map(|failure| format!("cannot measure all of {name}: {}", failure.error)),
            );
        }
        Ok(failures)
    }

    fn describe(&self) -> String {
        let mut rows = vec![cells(["node", "memory", "free memory", "disk", "free disk"])];
        let mut services: BTreeMap<&ServiceName, Vec<(&str, &ServiceUsage)>> = BTreeMap::new();
        for NodeUsage { node, usage } in &self.nodes {
            let Some(usage) = usage else {
                rows.push(cells([node, "?", "?", "?", "?"]));
                continue;
            };
            rows.push(row(
                node,
                [
                    Some(usage.memory_bytes),
                    usage.memory_free_bytes,
                    Some(usage.disk_bytes),
                    usage.disk_free_bytes,
                ],
            ));
            for (service, usage) in &usage.services {
                services.entry(service).or_default().push((node, usage));
            }
        }
        let mut tables = vec![text::table(&rows)];
        for (service, on_nodes) in services {
            tables.push(describe_service(service, &on_nodes));
            tables.extend(self.applications.get(service).map(|parts| describe_parts(service, parts)));
            tables.extend(describe_pins(service, &on_nodes));
        }
        Vec::from_iter(tables.iter().map(|table| table.trim_end())).join("\n\n")
    }
}

fn cells<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(str::to_owned).to_vec()
}

fn row<const N: usize>(name: &str, sizes: [Option<u64>; N]) -> Vec<String> {
    let sizes = sizes.map(|bytes| bytes.map_or_else(|| "-".to_owned(), text::bytes));
    std::iter::once(name.to_owned()).chain(sizes).collect()
}

fn describe_service(service: &ServiceName, on_nodes: &[(&str, &ServiceUsage)]) -> String {
    let mut rows =
        vec![cells([&format!("{service} on"), "memory", "disk", "present", "history", "working files"])];
    for (node, usage) in on_nodes {
        let history_bytes = usage.space.history_bytes;
        let present_bytes = usage.space.stored_bytes.saturating_sub(history_bytes);
        rows.push(row(
            node,
            [usage.memory_bytes, usage.disk_bytes(), present_bytes, history_bytes, usage.run_bytes].map(Some),
        ));
    }
    text::table(&rows)
}

fn describe_parts(service: &ServiceName, parts: &[Part]) -> String {
    let mut rows = vec![cells([&format!("in {service}"), "memory", "disk", "files"])];
    for part in parts {
        let kind = match part.kind {
            PartKind::Container => "container",
            PartKind::Volume => "volume",
            PartKind::Mount => "mount",
        };
        let mut cells = row(&format!("{kind} {}", part.name), [part.memory_bytes, Some(part.disk_bytes)]);
        cells.push(part.files.to_string());
        rows.push(cells);
    }
    text::table(&rows)
}

/// Lists each pin with the most that it holds on any node.
fn describe_pins(service: &ServiceName, on_nodes: &[(&str, &ServiceUsage)]) -> Option<String> {
    let mut pins: BTreeMap<&str, PinSpace> = BTreeMap::new();
    for (name, space) in on_nodes.iter().flat_map(|(_, usage)| &usage.space.pins) {
        let most = pins.entry(name.as_str()).or_default();
        *most =
            PinSpace { bytes: most.bytes.max(space.bytes), own_bytes: most.own_bytes.max(space.own_bytes) };
    }
    let mut rows = vec![cells([&format!("pin of {service}"), "holds", "only this pin"])];
    rows.extend(pins.iter().map(|(name, space)| row(name, [Some(space.bytes), Some(space.own_bytes)])));
    (!pins.is_empty()).then(|| text::table(&rows))
}

pub(crate) fn run(args: &UsageArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let mut report = Report { nodes: client.get(routes::USAGE)?, applications: BTreeMap::new() };
    if let Some(only) = &args.service {
        for usage in report.nodes.iter_mut().filter_map(|node| node.usage.as_mut()) {
            usage.services.retain(|service, _| service == only);
        }
        if report.nodes.iter().filter_map(|node| node.usage.as_ref()).all(|usage| usage.services.is_empty()) {
            return Err(Failure::new(exit::NOT_FOUND, format!("no reachable node has a service {only}"))
                .with_hint("`snapctl service ls` lists the services"));
        }
    }
    let failures = report.add_applications(args.service.as_ref(), &client, selection, output)?;
    output.result(&report, Report::describe)?;
    for failure in &failures {
        output.message(&format!("warning: {failure}"));
    }
    Ok(if failures.is_empty() { exit::SUCCESS } else { exit::PARTIAL })
}
