//! The command-line grammar.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, CommandFactory, Parser, Subcommand, value_parser};

use crate::commands;
use crate::exit_codes::EXIT_CODES;

/// Keep a service running when its machine fails
///
/// A service runs in a virtual machine on one node of a cluster, the primary. The primary takes frequent snapshots of
/// its complete state and replicates them as deltas to the other nodes. If the primary fails, a standby restores the
/// newest snapshot and takes over. In synchronous mode, replies also wait for a replicated log, so that a failover
/// loses no acknowledged write. In disk mode, only the disk is replicated, and a failover boots the guest.
///
/// Run `snapctl demo` to see a failover.
#[derive(Debug, Parser)]
#[command(name = "snapctl", version, after_help = EXIT_CODES, max_term_width = 100)]
pub(crate) struct Cli {
    /// Use the store in this directory, without a daemon
    ///
    /// Applies to push, gather, rebase, gc, pin, pins, unpin, log, verify, upgrade, ls, cp, versions, mount, cat, diff,
    /// export and key.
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
    /// Most commands print one object. `log`, `pins`, `key list`, `versions`, `service ls` and `service check` print
    /// an array, and `demo` prints one object per line.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Init(commands::init::InitArgs),
    Service(Box<commands::service::ServiceArgs>),
    Status(commands::status::StatusArgs),
    Usage(commands::usage::UsageArgs),
    Doctor(commands::doctor::DoctorArgs),
    Demo(commands::demo::DemoArgs),
    Invite(commands::invite::InviteArgs),
    Join(commands::join::JoinArgs),
    Remove(commands::remove::RemoveArgs),
    Drain(commands::drain::DrainArgs),
    Undrain(commands::drain::UndrainArgs),
    Address(commands::address::AddressArgs),
    Notify(commands::notify::NotifyArgs),
    TimeZone(commands::time_zone::TimeZoneArgs),
    Allow(commands::allow::AllowArgs),
    Node(commands::node::NodeArgs),
    Upgrade(commands::upgrade::UpgradeArgs),
    Key(commands::key::KeyArgs),
    Plan(commands::plan::PlanArgs),
    Console(commands::console::ConsoleArgs),
    Exec(commands::exec::ExecArgs),
    Shell(commands::exec::ShellArgs),
    Logs(commands::logs::LogsArgs),
    Move(commands::move_service::MoveArgs),
    Copy(commands::copy::CopyArgs),
    Shrink(commands::copy::ShrinkArgs),
    Restore(commands::files::restore::RestoreArgs),
    Versions(commands::files::versions::VersionsArgs),
    Rollback(commands::rollback::RollbackArgs),
    Export(commands::export::ExportArgs),
    Drill(commands::drill::DrillArgs),
    Resolve(commands::resolve::ResolveArgs),
    DeclareLost(commands::declare_lost::DeclareLostArgs),
    Archive(commands::archive::ArchiveArgs),
    Recover(commands::recover::RecoverArgs),
    Log(commands::log::LogArgs),
    Pin(commands::pin::PinArgs),
    Pins(commands::pin::PinsArgs),
    Unpin(commands::pin::UnpinArgs),
    Ls(commands::files::ls::LsArgs),
    Cp(commands::files::cp::CpArgs),
    Diff(commands::diff::DiffArgs),
    Mount(commands::mount::MountArgs),
    Cat(commands::cat::CatArgs),
    Push(commands::push::PushArgs),
    Gather(commands::gather::GatherArgs),
    Rebase(commands::rebase::RebaseArgs),
    Gc(commands::gc::GcArgs),
    Verify(commands::verify::VerifyArgs),
    Completions(commands::completions::CompletionsArgs),
    ManPages(commands::completions::ManPagesArgs),
    DemoCounter(crate::demo::counter::CounterArgs),
    Discover(commands::discover::DiscoverArgs),
    DiskServer(commands::disk_server::DiskServerArgs),
}

const GLOBAL: &str = "Global options";

/// The commands that take several `--config` options.
const WITH_CONFIGS: [(&str, &[&str]); 2] = [("service", &["add", "rm", "check"]), ("key", &["change"])];

/// All `--config` options of such a command, if it has several. Of a global option, clap keeps only the values at the
/// deepest level that has any, so this parses the arguments again with a separate option at each level.
pub(crate) fn all_configs(arguments: &[OsString]) -> Option<Vec<PathBuf>> {
    arguments.iter().filter(|word| word.as_encoded_bytes().starts_with(b"--config")).nth(1)?;
    let config =
        || Arg::new("config").long("config").action(ArgAction::Append).value_parser(value_parser!(PathBuf));
    let mut command = Cli::command().mut_arg("config", |_| config()).mut_arg("store", |it| it.global(false));
    for (group, names) in WITH_CONFIGS {
        let add = |group: clap::Command, name| group.mut_subcommand(name, |it| it.arg(config()));
        command = command.mut_subcommand(group, |it| names.iter().fold(it.arg(config()), add));
    }
    let top = command.try_get_matches_from(arguments).ok()?;
    let (group, middle) = top.subcommand()?;
    let (name, last) = middle.subcommand()?;
    WITH_CONFIGS.iter().find(|(known, names)| *known == group && names.contains(&name))?;
    let mut all: Vec<PathBuf> = Vec::new();
    for level in [&top, middle, last] {
        let given = level.get_many::<PathBuf>("config").into_iter().flatten();
        let new: Vec<PathBuf> = given.filter(|path| !all.contains(path)).cloned().collect();
        all.extend(new);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_before_the_subcommand_is_not_replaced_by_later_ones() {
        let configs = |line: &str| all_configs(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        let expected = Some(["a", "b", "c"].map(PathBuf::from).to_vec());
        assert_eq!(configs("snapctl --config a service add web --config=b --json --config c"), expected);
        assert_eq!(configs("snapctl --config a service --config b rm add --config a --config c"), expected);
        assert_eq!(configs("snapctl --config a service ls --config b"), None);
    }
}
