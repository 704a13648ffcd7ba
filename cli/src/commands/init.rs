//! `snapctl init`: generates keys and configurations for a new cluster.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use sustain_node::config::ServiceType;
use sustain_node::operations::Failure;
use sustain_node::{ClusterPlan, PlanError, PlannedNode};
use sustain_proto::human::counted;
use sustain_store::error_chain;

use super::service::CLIENT_ADDRESS_WARNING;
use crate::guest::{GuestArgs, planned_service};
use crate::output::Output;
use crate::text;

/// Create keys and configurations for a new cluster
///
/// Creates DIR/node-1, DIR/node-2 and so on, and never overwrites existing files. A service is configured only with
/// --guest. Without --address, all nodes listen on this machine. Copy each directory to its machine, keeping the key
/// and the secret at mode 0600, and start the node with `snapctl node --config node-1/config.toml`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Cluster name
    #[arg(long, value_name = "NAME", value_parser = cluster_name)]
    cluster: String,

    /// Number of nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=255))]
    nodes: u16,

    /// Output directory
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,

    /// IP address of a node; repeat once per node, in order, even if nodes share a machine [default: 127.0.0.1]
    #[arg(long = "address", value_name = "IP")]
    addresses: Vec<IpAddr>,

    /// UDP port for cluster traffic; nodes that share an address use consecutive ports
    #[arg(long, default_value_t = 7411)]
    port: u16,

    /// TCP port for the service's clients; nodes that share an address use consecutive ports
    #[arg(long, default_value_t = 8080)]
    service_port: u16,

    /// Configure a service from the vmlinuz and initramfs.cpio.gz in this directory [default: no service; add one
    /// later with `snapctl service add`]
    #[arg(long = "guest", value_name = "DIR")]
    guest_dir: Option<PathBuf>,

    #[command(flatten)]
    guest: GuestArgs,
}

fn cluster_name(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.chars().any(char::is_control) {
        return Err("a cluster needs a name that fits on one line".to_owned());
    }
    Ok(text.to_owned())
}

pub(crate) fn run(args: InitArgs, output: &Output) -> Result<u8, Failure> {
    let plan = plan(&args)?;
    let written = plan.write(&args.dir).map_err(|error| failure(&error))?;
    warn(&args, output);
    let value = json!({
        "cluster": args.cluster,
        "nodes": written.iter().map(node_value).collect::<Vec<_>>(),
    });
    output.result(&value, |_| describe(&written))?;
    Ok(0)
}

/// Warns about settings that are valid but probably unintended.
fn warn(args: &InitArgs, output: &Output) {
    if args.guest_dir.is_none() {
        output.message(
            "warning: no service is configured yet; `snapctl service add` adds one to each configuration",
        );
    } else {
        for warning in ServiceType::default().unmerged().into_iter().chain([CLIENT_ADDRESS_WARNING]) {
            output.message(&format!("warning: service {}: {warning}", args.guest.service));
        }
    }
    // The primary does not count, and one copy must remain after the tolerated losses.
    let needed = args.guest.tolerance.saturating_add(2);
    if u32::from(args.nodes) < needed {
        let losses = text::losses(args.guest.tolerance);
        output.message(&format!(
            "warning: snapshots that survive {losses} need {needed} nodes or more; nothing will be durable"
        ));
    } else if u32::from(args.nodes) == needed {
        output.message(
            "warning: while any node is down, no new snapshot becomes durable; one more node avoids this",
        );
    }
}

fn plan(args: &InitArgs) -> Result<ClusterPlan, Failure> {
    let nodes = usize::from(args.nodes);
    if !args.addresses.is_empty() && args.addresses.len() != nodes {
        let given = counted(args.addresses.len() as u64, "address", "addresses");
        let nodes = counted(args.nodes.into(), "node", "nodes");
        return Err(Failure::new(2, format!("{given} for {nodes}"))
            .with_hint("give --address once per node, in order"));
    }
    if let Some(address) = args.addresses.iter().find(|address| address.is_unspecified()) {
        return Err(Failure::new(2, format!("other nodes cannot connect to {address}"))
            .with_hint("give the address at which the other machines reach each node"));
    }
    let address = |number: usize| args.addresses.get(number).copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
    // Nodes that share an address use consecutive ports.
    let at = |number: usize, port: u16| -> Result<SocketAddr, Failure> {
        let before = (0..number).filter(|other| address(*other) == address(number)).count();
        let port = u16::try_from(before).ok().and_then(|before| port.checked_add(before));
        let port = port.ok_or_else(|| {
            let what = format!("not enough ports for all nodes at {}", address(number));
            Failure::new(2, what).with_hint("use a lower --port and --service-port")
        })?;
        Ok(SocketAddr::new(address(number), port))
    };
    let addresses = (0..nodes).map(|number| at(number, args.port)).collect::<Result<Vec<_>, _>>()?;
    let listen = (0..nodes).map(|number| at(number, args.service_port)).collect::<Result<Vec<_>, _>>()?;
    let services = match &args.guest_dir {
        Some(directory) => vec![planned_service(&args.guest, directory, listen)?],
        None => Vec::new(),
    };
    Ok(ClusterPlan { cluster: args.cluster.clone(), addresses, services })
}

fn failure(error: &PlanError) -> Failure {
    let failure = Failure::new(1, error_chain(error));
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
        "config": planned.config,
    })
}

fn describe(written: &[PlannedNode]) -> String {
    let mut text = String::new();
    for planned in written {
        text.push_str(&format!(
            "{}  {}  {}\n",
            planned.node.name,
            planned.node.address,
            planned.config.display()
        ));
    }
    if let Some(first) = written.first() {
        text.push_str(&format!("start each with: snapctl node --config {}", first.config.display()));
    }
    text
}
