//! `snapctl init`: creates a cluster, either by installing its first node or by writing the files of all nodes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use serde_json::json;
use sustain_base::error_chain;
use sustain_node::config::ServiceType;
use sustain_node::operations::Failure;
use sustain_node::{ClusterPlan, NewNode, PlanError, PlannedNode, exit};
use sustain_proto::Details;
use sustain_proto::address::Address;
use sustain_proto::human::{counted, escaped, quoted_path};

use super::service::hidden_warning;
use crate::guest::{GuestArgs, boot_files, planned_service};
use crate::install::{Addresses, Installation, NodeOptions, PORT, machine_name, parse_address};
use crate::output::Output;
use crate::text;

/// The election priority of an installed first node, which is the same as that of `node-1`.
const PRIORITY: u32 = 1_000;

const PLANNED_SERVICE: &str = "Service options, with --dir";

/// The options that apply only with `--dir`.
const PLAN_OPTIONS: [&str; 8] =
    ["service_port", "guest_dir", "service", "interval", "tolerance", "rebase_after", "memory", "guest_port"];

/// Create a cluster, with this machine as its first node
///
/// Generates the keys in /var/lib/sustain, writes /etc/sustain/config.toml, and starts and enables sustain.service.
/// This requires root and systemd. Add further machines with `snapctl invite` and `snapctl join`.
///
/// With --dir and --nodes, the command installs nothing. It creates DIR/node-1, DIR/node-2 and so on, and never
/// overwrites existing files. A service is configured only with --guest. Without --address, all nodes listen on this
/// machine. Copy each directory to its machine, keeping the key and the secret at mode 0600, and start the node with
/// `snapctl node --config node-1/config.toml`.
///
/// Example: sudo snapctl init --cluster home --allow outbound
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("plan").args(PLAN_OPTIONS).multiple(true).requires("dir"))]
pub(crate) struct InitArgs {
    /// Cluster name
    #[arg(long, value_name = "NAME", value_parser = cluster_name, default_value = "sustain")]
    cluster: String,

    /// Node name [default: this machine's host name]
    #[arg(long, conflicts_with = "dir")]
    name: Option<String>,

    /// Failure domain, such as `upstairs`: use one label for nodes that can fail together
    #[arg(long, value_name = "LABEL", default_value = "", conflicts_with = "dir")]
    domain: String,

    /// UDP address to listen on [default: all IPv4 and IPv6 addresses, unless the node's is on loopback]
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_address, conflicts_with = "dir")]
    listen: Option<SocketAddr>,

    #[command(flatten)]
    node: NodeOptions,

    /// Write the files of all nodes to this directory, instead of installing a node
    #[arg(long, value_name = "DIR", requires = "nodes")]
    dir: Option<PathBuf>,

    /// Number of nodes in --dir
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=255), requires = "dir")]
    nodes: Option<u16>,

    /// IP address or host name at which other nodes reach this one (can be repeated) [default: the address of the
    /// default route]
    ///
    /// With --dir, give one IP address per node, in order, even if nodes share a machine [default: 127.0.0.1]
    #[arg(long = "address", value_name = "HOST")]
    addresses: Vec<String>,

    /// UDP port for cluster traffic; nodes that share an address use consecutive ports
    #[arg(long, default_value_t = PORT)]
    port: u16,

    /// TCP port for the service's clients; nodes that share an address use consecutive ports
    #[arg(long, default_value_t = 8080, help_heading = PLANNED_SERVICE)]
    service_port: u16,

    /// Configure a service from the vmlinuz and initramfs.cpio.gz in this directory [default: no service]
    #[arg(long = "guest", value_name = "DIR", help_heading = PLANNED_SERVICE)]
    guest_dir: Option<PathBuf>,

    #[command(flatten, next_help_heading = PLANNED_SERVICE)]
    guest: GuestArgs,
}

fn cluster_name(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.chars().any(char::is_control) {
        return Err("a cluster needs a name that fits on one line".to_owned());
    }
    Ok(text.to_owned())
}

pub(crate) fn run(args: InitArgs, output: &Output) -> Result<u8, Failure> {
    let nodes = args.nodes.unwrap_or(1);
    match &args.dir {
        Some(directory) => write_nodes(&args, directory, nodes, output),
        None => install(args, output),
    }
}

fn install(args: InitArgs, output: &Output) -> Result<u8, Failure> {
    let parse = |text: &String| {
        Address::parse(text, Some(args.port))
            .map_err(|error| Failure::new(exit::USAGE, format!("--address {}: {error}", escaped(text))))
    };
    let given = args.addresses.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    let addresses = Addresses::new(&given, args.listen, args.port, output)?;
    let installation = Installation::begin(&args.node)?;
    let details = Details {
        name: args.name.map_or_else(machine_name, Ok)?,
        address: addresses.first_or_default()?,
        domain: args.domain,
        priority: PRIORITY,
    };
    details.check().map_err(|error| Failure::new(exit::USAGE, error.to_string()))?;
    installation.check_new_node(&addresses)?;
    let failed = |error| Failure::new(exit::FAILURE, error_chain(&error));
    let mut node = NewNode::prepare(installation.directory()).map_err(failed)?;
    node.addresses.clone_from(&addresses.further);
    node.create_cluster(&args.cluster, details.clone(), addresses.listen(details.address, &[]))
        .map_err(failed)?;
    warn_of_architecture(output);
    let started = installation.finish()?;
    let Details { name, address, .. } = details;
    let value = json!({
        "cluster": args.cluster,
        "nodes": [{ "name": name, "id": node.key.node_id(), "address": address, "config": started.config }],
        "status_page": started.status_page,
    });
    output.result(&value, |_| {
        format!(
            "{name} at {address} is the first node of cluster {}\n{}to add a machine: sudo snapctl invite",
            args.cluster,
            started.describe()
        )
    })?;
    Ok(exit::SUCCESS)
}

/// Warns if this machine, which has become a full node, cannot run VMs.
pub(super) fn warn_of_architecture(output: &Output) {
    if !cfg!(target_arch = "x86_64") {
        output.message(&format!(
            "warning: this {} machine cannot run VMs, which need x86-64, but it is now a full node with the \
             cluster's secret; it should join with a token from `snapctl invite --witness` or \
             `snapctl invite --holder` instead",
            std::env::consts::ARCH
        ));
    }
}

fn write_nodes(args: &InitArgs, directory: &Path, nodes: u16, output: &Output) -> Result<u8, Failure> {
    let written = plan(args, &planned_ips(&args.addresses, nodes)?, nodes.into())?
        .write(directory)
        .map_err(|error| failure(&error))?;
    warn(args, nodes, output);
    for PlannedNode { node, .. } in &written {
        let mismatch = |other: &PlannedNode| crate::families::warning(node.address, other.node.address);
        if let Some(warning) = written.iter().find_map(mismatch) {
            output.message(&format!("warning: {}: {warning}", node.name));
        }
    }
    let value = json!({
        "cluster": args.cluster,
        "nodes": written.iter().map(node_value).collect::<Vec<_>>(),
    });
    output.result(&value, |_| describe(&written))?;
    Ok(exit::SUCCESS)
}

/// Warns about settings that are valid but probably unintended.
fn warn(args: &InitArgs, nodes: u16, output: &Output) {
    if args.guest_dir.is_none() {
        output.message(
            "warning: no service is configured yet; `snapctl service add` adds one to each configuration, \
             and `snapctl service create` to the running cluster",
        );
    } else {
        let hidden = hidden_warning("all clients", true);
        for warning in ServiceType::default().unmerged().into_iter().chain([hidden.as_str()]) {
            output.message(&format!("warning: service {}: {warning}", args.guest.service));
        }
    }
    // A created service adapts to the number of nodes, unlike one in the configuration files.
    // The primary does not count, and one copy must remain after the tolerated losses.
    let scope = if args.guest_dir.is_none() { " for services from `service add`" } else { "" };
    let needed = args.guest.tolerance.saturating_add(2);
    if u32::from(nodes) < needed {
        let losses = text::losses(args.guest.tolerance);
        output.message(&format!(
            "warning: snapshots that survive {losses} need {needed} nodes or more; nothing will be durable{scope}"
        ));
    } else if u32::from(nodes) == needed {
        output.message(&format!(
            "warning: while any node is down, no new snapshot becomes durable{scope}; one more node avoids this"
        ));
    }
}

fn planned_ips(given: &[String], nodes: u16) -> Result<Vec<IpAddr>, Failure> {
    let parse = |text: &String| {
        text.parse().map_err(|_| {
            Failure::new(exit::USAGE, format!("--address {} is not an IP address", escaped(text))).with_hint(
                "with --dir, give IP addresses; `address` in the written files may then be changed to a name",
            )
        })
    };
    let addresses = given.iter().map(parse).collect::<Result<Vec<IpAddr>, _>>()?;
    if !addresses.is_empty() && addresses.len() != usize::from(nodes) {
        let given = counted(addresses.len() as u64, "address", "addresses");
        let nodes = counted(nodes.into(), "node", "nodes");
        return Err(Failure::new(exit::USAGE, format!("{given} for {nodes}"))
            .with_hint("give --address once per node, in order"));
    }
    match addresses.iter().find(|address| address.is_unspecified()) {
        Some(address) => Err(Failure::new(exit::USAGE, format!("other nodes cannot connect to {address}"))
            .with_hint("give the address at which the other machines reach each node")),
        None => Ok(addresses),
    }
}

fn plan(args: &InitArgs, ips: &[IpAddr], nodes: usize) -> Result<ClusterPlan, Failure> {
    let address = |number: usize| ips.get(number).copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
    // Nodes that share an address use consecutive ports.
    let at = |number: usize, port: u16| -> Result<SocketAddr, Failure> {
        let before = (0..number).filter(|other| address(*other) == address(number)).count();
        let port = u16::try_from(before).ok().and_then(|before| port.checked_add(before));
        let port = port.ok_or_else(|| {
            let what = format!("not enough ports for all nodes at {}", address(number));
            Failure::new(exit::USAGE, what).with_hint("use a lower --port and --service-port")
        })?;
        Ok(SocketAddr::new(address(number), port))
    };
    let addresses = (0..nodes).map(|number| at(number, args.port)).collect::<Result<Vec<_>, _>>()?;
    let listen = (0..nodes).map(|number| at(number, args.service_port)).collect::<Result<Vec<_>, _>>()?;
    let mut services = Vec::new();
    if let Some(directory) = &args.guest_dir {
        let mut service = planned_service(&args.guest, listen);
        boot_files(&mut service.vm, directory)?;
        services.push(service);
    }
    Ok(ClusterPlan { cluster: args.cluster.clone(), addresses, services })
}

fn failure(error: &PlanError) -> Failure {
    let failure = Failure::new(exit::FAILURE, error_chain(error));
    match error {
        PlanError::Exists { .. } => failure.with_hint("choose another --dir, or move the old cluster away"),
        _ => failure,
    }
}

fn node_value(planned: &PlannedNode) -> serde_json::Value {
    json!({
        "name": planned.node.name,
        "id": planned.node.id,
        "address": planned.node.address,
        "config": planned.config.to_string_lossy(),
    })
}

fn describe(written: &[PlannedNode]) -> String {
    let mut text = String::new();
    for planned in written {
        text.push_str(&format!(
            "{}  {}  {}\n",
            planned.node.name,
            planned.node.address,
            escaped(&planned.config.to_string_lossy())
        ));
    }
    if let Some(first) = written.first() {
        text.push_str(&format!("start each with: snapctl node --config {}", quoted_path(&first.config)));
    }
    text
}
