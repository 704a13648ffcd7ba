//! `snapctl demo`: demonstrates a failover on loopback.

use std::path::PathBuf;

use clap::Args;
use sustain_node::config::DurabilityMode;
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::demo::{self, Source};
use crate::guest::GuestArgs;
use crate::output::Output;

/// Demonstrate a failover on this machine
///
/// Starts a cluster of processes on loopback and a virtual machine on the first node. Its service counts requests in
/// memory only, and a client sends requests through another node. The demo then kills the primary's daemon and QEMU
/// with SIGKILL. The standbys detect the failure and elect a new primary, which restores a snapshot and replays the
/// checkpoint log. One more connection stays open throughout, and the new primary answers on it. The demo fails if
/// that connection or any count that the client had received is lost. All processes and files are removed on exit,
/// including after Ctrl-C.
///
/// The demo needs neither root nor a network. It builds its guest from this machine's kernel. If there is no QEMU or
/// no readable kernel, it says so and runs the service as a plain process, in asynchronous mode.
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

    /// Directory with the guest's vmlinuz and initramfs.cpio.gz [default: $SUSTAIN_GUEST_DIR, target/guest in a
    /// checkout, or a guest built from this machine's kernel]
    #[arg(long = "guest", value_name = "DIR")]
    guest_dir: Option<PathBuf>,

    /// Run the service as a plain process, with the command driver
    #[arg(long, conflicts_with = "guest_dir")]
    no_vm: bool,

    /// sync, or async to continue from the last durable snapshot and lose the later counts [default: sync for a VM]
    #[arg(long, value_name = "MODE")]
    durability: Option<DurabilityMode>,

    #[command(flatten)]
    guest: GuestArgs,
}

/// The test guest of a checkout, if there is one.
fn built_guest() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os("SUSTAIN_GUEST_DIR") {
        return Some(directory.into());
    }
    // Look next to this executable's build directory, regardless of the working directory.
    let program = std::env::current_exe().ok();
    let built = program.as_deref().and_then(|path| path.parent()?.parent()).map(|path| path.join("guest"));
    built.into_iter().chain([PathBuf::from("target/guest")]).find(|path| path.join("vmlinuz").exists())
}

pub(crate) fn run(args: DemoArgs, output: &Output) -> Result<u8, Failure> {
    let source = if args.no_vm {
        Source::Process { why: "--no-vm is set".to_owned() }
    } else {
        args.guest_dir.or_else(built_guest).map_or_else(Source::of_this_host, Source::Directory)
    };
    let durability = match (&source, args.durability) {
        (_, Some(DurabilityMode::Disk)) => {
            return Err(Failure::new(
                exit::USAGE,
                "the demo counts in memory, which disk mode does not protect",
            ));
        }
        (Source::Process { why }, Some(DurabilityMode::Sync)) => {
            return Err(Failure::new(exit::USAGE, format!("synchronous mode needs a VM, but {why}")));
        }
        (Source::Process { .. }, _) => DurabilityMode::Async,
        (_, given) => given.unwrap_or(DurabilityMode::Sync),
    };
    let settings = demo::Settings {
        durability,
        nodes: usize::from(args.nodes),
        snapshots: args.snapshots,
        keep: args.keep,
        guest: args.guest,
        source,
    };
    demo::run(&settings, output)
}
