//! Determines a service's requirements and cost on this node before it starts.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use sustain_node::config::{
    ClientAddresses, Config, Defaults, DriverKind, DurabilityMode, ServiceConfig, ServiceSettings,
    ServiceType, lacks_secret, load_secrets, overlap,
};
use sustain_node::{driver_of, of_pushed_files};
use sustain_proto::ServiceName;
use sustain_proto::human::Size;
use sustain_vmdriver::{Accel, CheckReport, ImageInfo, QemuDriver, Verb, VmDriver, inspect_image, limits};

use super::clients::address_warning;
use super::durability::{promise, small_cluster_warning};
use super::host::{FREE, HostReport, port_state};
use crate::target::store_of;
use crate::text;

/// A mode with a log overrides what the types say about partitions.
const SYNC_TYPE_WORDS: &str =
    "in synchronous mode and disk mode, only the side of a partition with a majority of the nodes serves";

/// The report on a service, for text and JSON output.
#[derive(Debug, Serialize)]
pub(super) struct Explanation {
    service: ServiceName,
    node: String,
    driver: DriverKind,
    #[serde(rename = "type")]
    kind: ServiceType,
    type_words: &'static str,
    durability: DurabilityMode,
    interval_ms: u64,
    tolerance: u32,
    nodes: usize,
    nodes_needed: u32,
    first_server: String,
    /// The program that merges two branches.
    merge_helper: Option<String>,
    /// Memory use on the primary. `None` for the command driver, where it depends on the programs.
    memory_bytes: Option<u64>,
    disk: Option<ImageInfo>,
    /// Upper bound on the bytes that the first snapshot sends to each other node.
    first_snapshot_bytes_max: Option<u64>,
    store_free_bytes: Option<u64>,
    /// Whether and how this node can run it.
    host: Option<CheckReport>,
    /// The TCP ports.
    ports: Vec<PortReport>,
    udp_ports: Vec<PortReport>,
    client_addresses: ClientAddresses,
    /// The guest's TCP ports that get a PROXY header.
    proxy_protocol: Vec<NonZeroU16>,
    max_connections: usize,
    /// Problems that prevent the service from running on this node.
    pub(super) problems: Vec<String>,
    /// Caveats that do not prevent it from running.
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct PortReport {
    listen: SocketAddr,
    guest_port: u16,
    state: &'static str,
}

/// The error from loading the service's own secret file, if any.
fn secret_problem(service: &ServiceConfig) -> Option<String> {
    let error = load_secrets(service.secret_file.as_deref()?).err()?;
    Some(sustain_base::error_chain(&error))
}

/// Runs all checks. `host` describes this machine; `served` means that the node's daemon already holds the service's
/// ports.
pub(super) fn explain(
    config: &Config,
    service: &ServiceSettings,
    host: &HostReport,
    served: bool,
) -> Explanation {
    let mut problems = Vec::new();
    let mut warnings = risks(service, config.nodes.len());
    let vm = service.vm.as_ref();
    let disk = vm.and_then(|vm| inspect_image(vm.disk.as_deref()?).ok());
    let memory_bytes = vm.map(|vm| vm.memory.get().saturating_add(limits::QEMU_OVERHEAD_BYTES));
    let first_snapshot_bytes_max = vm.map(|vm| {
        let saved_memory = if service.durability() == DurabilityMode::Disk { 0 } else { vm.memory.get() };
        saved_memory.saturating_add(disk.as_ref().map_or(0, |disk| disk.allocated_bytes))
    });
    let (nodes, nodes_needed) = (config.nodes.len(), peers_needed(service) + 1);
    problems.extend(lacks_secret(config, service).or_else(|| secret_problem(service)));
    problems.extend(merge_problem(service));
    problems.extend(port_collision(config, service));
    if service.options.defaults == Some(Defaults::Current) {
        problems.extend(service.address_refusal().map(str::to_owned));
    }
    let here =
        config.own().is_none_or(|own| sustain_gossip::is_local(config.listen.unwrap_or(own.address).ip()));
    let mut store_free_bytes = None;
    if here {
        problems.extend(host.problems.iter().cloned());
        warnings.extend(host.warnings.iter().cloned());
        match check_newest(config, service).filter(|_| !served) {
            Some(Newest::Files(problem)) => problems.push(problem),
            Some(Newest::Resumes(warning)) => warnings.push(warning),
            None => {}
        }
        store_free_bytes = free_bytes(&config.store);
        warnings.extend(space_warning(store_free_bytes, first_snapshot_bytes_max));
    } else {
        warnings.push(format!(
            "the address of {} belongs to another machine: run `snapctl service check` there",
            config.name
        ));
    }
    let (ports, udp_ports) = check_ports(service, served, here, &mut problems);
    Explanation {
        service: service.name.clone(),
        node: config.name.clone(),
        driver: service.driver,
        kind: service.kind,
        type_words: if service.is_sync() { SYNC_TYPE_WORDS } else { service.kind.words() },
        durability: service.durability(),
        interval_ms: service.interval.as_millis(),
        tolerance: if service.adapts_tolerance {
            service.tolerance.min(nodes.saturating_sub(2) as u32)
        } else {
            service.tolerance
        },
        nodes,
        nodes_needed,
        first_server: service.first_server.clone(),
        merge_helper: service.merge.as_ref().map(|merge| merge.helper.clone()),
        memory_bytes,
        disk,
        first_snapshot_bytes_max,
        store_free_bytes,
        host: host.report.clone().filter(|_| here),
        ports,
        udp_ports,
        client_addresses: service.client_addresses(),
        proxy_protocol: service.options.proxy_protocol.clone(),
        max_connections: service.max_connections(),
        problems,
        warnings,
    }
}

/// Reports on the TCP and the UDP ports, and adds those that the node cannot bind to `problems`.
fn check_ports(
    service: &ServiceSettings,
    served: bool,
    here: bool,
    problems: &mut Vec<String>,
) -> (Vec<PortReport>, Vec<PortReport>) {
    let mut check = |listen, guest_port: NonZeroU16, is_udp| {
        let state = match (served, here) {
            (true, _) => "served by the running node",
            (false, true) => port_state(listen, is_udp),
            (false, false) => "on another machine",
        };
        if here && !served && state != FREE {
            problems.push(format!("port {listen}{}: {state}", if is_udp { "/udp" } else { "" }));
        }
        PortReport { listen, guest_port: guest_port.get(), state }
    };
    let tcp = service.forwards.iter().map(|it| check(it.listen, it.guest_port, false)).collect();
    (tcp, service.udp_forwards().iter().map(|it| check(it.listen, it.guest_port, true)).collect())
}

/// The other nodes that must be reachable for a snapshot to become durable.
pub(super) fn peers_needed(service: &ServiceSettings) -> u32 {
    if service.adapts_tolerance { 1 } else { service.nodes_needed() - 1 }
}

/// Warnings that depend only on the service and the number of nodes.
fn risks(service: &ServiceSettings, nodes: usize) -> Vec<String> {
    let unmerged = service.kind.unmerged().filter(|_| service.merge.is_none() && !service.is_sync());
    let mut warnings: Vec<String> = unmerged.map(str::to_owned).into_iter().collect();
    let nodes_needed = peers_needed(service) + 1;
    if (nodes as u64) < u64::from(nodes_needed) {
        let losses = text::losses(nodes_needed - 2);
        warnings.push(format!(
            "snapshots that survive {losses} need {nodes_needed} nodes, there are {nodes}: none will be durable"
        ));
    }
    if service.is_sync() {
        warnings.extend(small_cluster_warning(nodes));
    } else if service.kind.wants_one_server() && nodes < 3 {
        warnings.push(format!(
            "a service of type {} runs only where a majority of the nodes is reachable: with {nodes} nodes, \
             the loss of one stops it",
            service.kind
        ));
    }
    if service.forwards.is_empty() && service.udp_forwards().is_empty() {
        warnings.push("no port is forwarded to the service: no client can reach it".to_owned());
    }
    warnings.extend(address_warning(service));
    warnings
}

/// The reason that the service's merge helper cannot run, if any.
pub(super) fn merge_problem(service: &ServiceConfig) -> Option<String> {
    let merge = service.merge.as_ref()?;
    let Some(command) = &service.command else {
        let what = format!("the helper {} must be an absolute path in the guest", merge.helper);
        return (!merge.helper.starts_with('/')).then_some(what);
    };
    // `run-in-guest` resolves a name without a slash itself.
    if merge.helper.contains('/') && !Path::new(&merge.helper).exists() {
        return Some(format!("there is no helper {}", merge.helper));
    }
    let program = command.folder.join(Verb::RunInGuest.as_str());
    let what = format!("the helper {} cannot run: there is no {}", merge.helper, program.display());
    (!program.exists()).then_some(what)
}

/// A TCP port of the service that the node would bind twice. Each of the two can be bound on its own.
fn port_collision(config: &Config, service: &ServiceConfig) -> Option<String> {
    let others = config.services.iter().filter(|other| other.name != service.name);
    let mut taken: Vec<SocketAddr> =
        others.flat_map(|other| &other.forwards).map(|it| it.listen).chain(config.http).collect();
    taken.extend(config.dns.as_ref().map(|dns| dns.listen));
    for listen in service.forwards.iter().map(|forward| forward.listen) {
        if let Some(other) = taken.iter().find(|other| overlap(**other, listen)) {
            return Some(format!("port {listen}: the node's configuration also listens on {other}"));
        }
        taken.push(listen);
    }
    None
}

/// Warns if the store cannot hold a base, its deltas and the next base at the same time.
fn space_warning(free: Option<u64>, first: Option<u64>) -> Option<String> {
    let (free, needed) = (free?, first?.saturating_mul(2));
    let (free_size, needed_size) = (Size(free), Size(needed));
    (free < needed)
        .then(|| format!("the store's file system has {free_size} free, but {needed_size} may be needed"))
}

/// Free bytes on the file system that contains, or will contain, `directory`.
fn free_bytes(directory: &Path) -> Option<u64> {
    let there: PathBuf = directory.ancestors().find(|path| path.exists())?.to_owned();
    let found = rustix::fs::statvfs(&there).ok()?;
    found.f_bavail.checked_mul(found.f_frsize)
}

impl Explanation {
    /// Formats the report as text.
    pub(super) fn describe(&self) -> String {
        let mut rows: Vec<Vec<String>> = Vec::new();
        let mut row = |what: &str, text: String| rows.push(vec![what.to_owned(), text]);
        row(
            "service",
            format!("{}, driver {}, as seen from node {}", self.service, self.driver.as_str(), self.node),
        );
        row("type", format!("{}: {}", self.kind, self.type_words));
        row("durability", format!("{}: {}", self.durability, promise(self.durability)));
        let (loses, survives) = self.describe_protection();
        row("loses", loses);
        row("survives", survives);
        row("starts on", self.first_server.clone());
        if let Some(helper) = &self.merge_helper {
            row("merged by", helper.clone());
        }
        if let Some(bytes) = self.memory_bytes {
            row("memory", format!("{} on the primary, including QEMU's overhead", text::bytes(bytes)));
        }
        if let Some(disk) = &self.disk {
            let (size, taken) = (text::bytes(disk.virtual_bytes), text::bytes(disk.allocated_bytes));
            row("disk", format!("{} for the guest, {taken} in the {} image", size, disk.format.as_str()));
        }
        if let Some(bytes) = self.first_snapshot_bytes_max {
            row(
                "first snapshot",
                format!("at most {} to each other node{}", Size(bytes), self.first_snapshot_estimate()),
            );
        }
        row("later snapshots", "the changes of one interval; measure them with `snapctl log`".to_owned());
        if let Some(bytes) = self.store_free_bytes {
            row("store", format!("{} free", text::bytes(bytes)));
        }
        if let Some(host) = &self.host {
            let accel = if host.accel == Accel::Auto {
                String::new()
            } else {
                format!(", using {}", host.accel.as_str())
            };
            let memory = text::bytes(host.memory_available_bytes);
            let can = if host.boot_problem.is_none() { "run it" } else { "restore it but not boot it" };
            row(
                "this node",
                format!("can {can}: {}{accel}; {memory} of memory available", host.qemu_version),
            );
        }
        for (port, text) in self.all_ports() {
            row("port", format!("{text} in the guest: {}", port.state));
        }
        row(
            "clients",
            format!("{} addresses, max-connections {}", self.client_addresses, self.max_connections),
        );
        text::table(&rows) + &marked("warning", &self.warnings) + &marked("problem", &self.problems)
    }

    /// What a failure loses, and which failures the service survives.
    fn describe_protection(&self) -> (String, String) {
        let Self { tolerance, nodes_needed, nodes, .. } = self;
        if self.durability != DurabilityMode::Async {
            let survives = format!("the loss of a minority of its voters; {nodes} nodes configured");
            let loses = if self.durability == DurabilityMode::Disk {
                "its connections, and what it has not synced to its disk"
            } else {
                "nothing that a client has seen"
            };
            return (loses.to_owned(), survives);
        }
        let interval = text::millis(self.interval_ms);
        (
            format!("at most about {interval} of work, plus snapshots that are not yet durable"),
            format!(
                "the loss of its primary and {tolerance} more; {nodes_needed} nodes needed, {nodes} configured"
            ),
        )
    }

    /// Estimates the size of the first snapshot. Debian images with a mail server compressed to a third of their
    /// size. The amount of memory that the guest will have written is unknown.
    fn first_snapshot_estimate(&self) -> String {
        let memory = if self.durability == DurabilityMode::Disk {
            "no memory"
        } else {
            "only the memory that the guest has written, compressed"
        };
        match &self.disk {
            Some(disk) => {
                format!(
                    "; expect about {} for the disk (a third of the image), and {memory}",
                    Size(disk.allocated_bytes / 3)
                )
            }
            None => format!("; {memory}"),
        }
    }

    /// The TCP and UDP ports, each with its description.
    fn all_ports(&self) -> impl Iterator<Item = (&PortReport, String)> {
        let tcp = self.ports.iter().map(|port| {
            let has_header = self.proxy_protocol.iter().any(|it| it.get() == port.guest_port);
            (port, if has_header { " (PROXY)" } else { "" })
        });
        let all = tcp.chain(self.udp_ports.iter().map(|port| (port, "/udp")));
        all.map(|(port, suffix)| (port, format!("{} to {}{suffix}", port.listen, port.guest_port)))
    }

    /// Formats the forwarded ports on one line.
    pub(super) fn describe_ports(&self) -> String {
        let ports: Vec<String> = self.all_ports().map(|(_, text)| text).collect();
        if ports.is_empty() { "no port".to_owned() } else { ports.join(", ") }
    }
}

/// Prefixes each line with `mark`.
pub(super) fn marked(mark: &str, lines: &[String]) -> String {
    lines.iter().map(|line| format!("{mark}: {line}\n")).collect()
}

/// A message about the newest snapshot stored under the name of a new service.
enum Newest {
    /// The snapshot holds pushed files, from which the service cannot resume.
    Files(String),
    /// The service will resume from the snapshot instead of booting.
    Resumes(String),
}

/// Checks the node's store. Returns `None` if the store cannot be opened: a node that never ran has none, and the
/// daemon reports other errors.
fn check_newest(config: &Config, service: &ServiceConfig) -> Option<Newest> {
    let store = store_of(config).ok()?;
    let newest = store.snapshots(Some(&service.name)).ok()?.pop()?;
    let (manifest, _) = store.manifest(newest.id).ok()?;
    let vms: Arc<dyn VmDriver> = Arc::new(QemuDriver::default());
    if let Some(problem) = of_pushed_files(&*driver_of(service, &vms), &manifest) {
        return Some(Newest::Files(problem));
    }
    let names: Vec<&str> = manifest.regions.iter().map(|region| region.name.as_str()).collect();
    let (name, seq, names) = (&service.name, newest.seq, names.join(", "));
    Some(Newest::Resumes(format!(
        "snapshots of {name} exist: it will resume from the newest (number {seq}, with {names}) instead of \
         booting; if those are unrelated pushed files, choose another name"
    )))
}
