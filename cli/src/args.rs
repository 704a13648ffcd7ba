//! The command-line grammar.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::commands;
use crate::exit_codes::EXIT_CODES;

/// Keep a service running when its machine fails
///
/// A service runs in a virtual machine on one node of a cluster, the primary. The primary takes frequent snapshots of
/// its complete state and replicates them as deltas to the other nodes. If the primary fails, a standby restores the
/// newest snapshot and takes over. In synchronous mode, replies also wait for a replicated log, so that a failover
/// loses no acknowledged write.
///
/// Run `snapctl demo` to see a failover.
#[derive(Debug, Parser)]
#[command(name = "snapctl", version, after_help = EXIT_CODES, max_term_width = 100)]
pub(crate) struct Cli {
    /// Use the store in this directory, without a daemon
    ///
    /// Applies to push, gather, rebase, gc, pin, pins, unpin, log, verify, upgrade, mount, cat, diff and key.
    #[arg(long, global = true, value_name = "DIR", conflicts_with = "config", help_heading = GLOBAL)]
    pub(crate) store: Option<PathBuf>,

    /// Use the node with this configuration [default: $SUSTAIN_CONFIG, ~/.config/sustain/config.toml,
    /// /etc/sustain/config.toml]
    ///
    /// Can be repeated for `service add`, `service rm`, `service check` and `key change`.
    #[arg(long, global = true, value_name = "FILE", help_heading = GLOBAL)]
    pub(crate) config: Vec<PathBuf>,

    /// Print JSON
    ///
    /// Most commands print one object. `log`, `pins`, `key list`, `service ls` and `service check` print an array,
    /// and `demo` prints one object per line.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Push(commands::push::PushArgs),
    Gather(commands::gather::GatherArgs),
    Rebase(commands::rebase::RebaseArgs),
    Gc(commands::gc::GcArgs),
    Pin(commands::pin::PinArgs),
    Pins(commands::pin::PinsArgs),
    Unpin(commands::pin::UnpinArgs),
    Key(commands::key::KeyArgs),
    Log(commands::log::LogArgs),
    Verify(commands::verify::VerifyArgs),
    Upgrade(commands::upgrade::UpgradeArgs),
    Mount(commands::mount::MountArgs),
    Cat(commands::cat::CatArgs),
    Diff(commands::diff::DiffArgs),
    Plan(commands::plan::PlanArgs),
    Init(commands::init::InitArgs),
    Node(commands::node::NodeArgs),
    Status(commands::status::StatusArgs),
    Invite(commands::invite::InviteArgs),
    Join(commands::join::JoinArgs),
    Remove(commands::remove::RemoveArgs),
    Move(commands::move_service::MoveArgs),
    Copy(commands::copy::CopyArgs),
    Shrink(commands::copy::ShrinkArgs),
    Drill(commands::drill::DrillArgs),
    Resolve(commands::resolve::ResolveArgs),
    DeclareLost(commands::declare_lost::DeclareLostArgs),
    Service(Box<commands::service::ServiceArgs>),
    Console(commands::console::ConsoleArgs),
    Exec(commands::exec::ExecArgs),
    Export(commands::export::ExportArgs),
    Rollback(commands::rollback::RollbackArgs),
    Recover(commands::recover::RecoverArgs),
    Doctor(commands::doctor::DoctorArgs),
    Completions(commands::completions::CompletionsArgs),
    ManPages(commands::completions::ManPagesArgs),
    Demo(commands::demo::DemoArgs),
    DemoCounter(crate::demo::counter::CounterArgs),
    DiskServer(commands::disk_server::DiskServerArgs),
}

const GLOBAL: &str = "Global options";
