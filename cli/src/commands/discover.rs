//! `snapctl discover`: the process that searches the LAN for a node's peers. For internal use by the node.

use std::net::SocketAddr;

use clap::Args;
use sustain_gossip::search_lan;
use sustain_node::exit;
use sustain_node::operations::Failure;

/// Search the LAN for a node's peers (started by the node)
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct DiscoverArgs {
    /// The address of the node's socket
    bound: SocketAddr,

    /// The node's name on the LAN
    name: String,

    /// The names of its peers
    peers: Vec<String>,
}

pub(crate) fn run(args: &DiscoverArgs) -> Result<u8, Failure> {
    search_lan(args.bound, &args.name, &args.peers, &mut std::io::stdout())
        .map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    Ok(exit::SUCCESS)
}
