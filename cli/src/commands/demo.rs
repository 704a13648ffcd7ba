//! `snapctl demo`: demonstrates a failover on loopback.

use std::path::PathBuf;

use clap::Args;
use sustain_node::operations::Failure;

use crate::demo;
use crate::guest::GuestArgs;
use crate::output::Output;

/// Demonstrate a failover on this machine
///
/// Starts a cluster of processes on loopback and a virtual machine on the first node. Its service counts requests in
/// memory only, and a client sends requests through another node. The demo then kills the primary's daemon and QEMU
/// with SIGKILL. The standbys detect the failure and elect a new primary, which gathers and restores the last durable
/// snapshot, and the count continues from there. All processes and files are removed on exit, including after Ctrl-C.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(3..=50))]
    nodes: u16,

    /// Wait for this many durable snapshots after boot before killing the primary
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    snapshots: u64,

    /// Keep the nodes' stores and logs, and print their location
    #[arg(long)]
    keep: bool,

    /// Directory with the guest's vmlinuz and initramfs.cpio.gz [default: $SUSTAIN_GUEST_DIR, or target/guest, which
    /// `make setup` builds]
    #[arg(long = "guest", value_name = "DIR")]
    guest_dir: Option<PathBuf>,

    #[command(flatten)]
    guest: GuestArgs,
}

/// The default guest directory.
fn default_guest_dir() -> PathBuf {
    if let Some(directory) = std::env::var_os("SUSTAIN_GUEST_DIR") {
        return directory.into();
    }
    // Look next to this executable's build directory, regardless of the working directory.
    let program = std::env::current_exe().ok();
    let built = program.as_deref().and_then(|path| path.parent()?.parent()).map(|path| path.join("guest"));
    built.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from("target/guest"))
}

pub(crate) fn run(args: DemoArgs, output: &Output) -> Result<u8, Failure> {
    let settings = demo::Settings {
        nodes: usize::from(args.nodes),
        snapshots: args.snapshots,
        keep: args.keep,
        guest: args.guest,
        guest_dir: args.guest_dir.unwrap_or_else(default_guest_dir),
    };
    demo::run(&settings, output)
}
