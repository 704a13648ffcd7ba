//! `snapctl`: keeps an unmodified service running through disasters, on ordinary computers.
//!
//! `commands` has one module per command; the other crates do the work. Standard output carries data, and everything
//! else goes to standard error.

#![allow(rustdoc::bare_urls, reason = "the commands' comments are their help, which is plain text")]

mod allocator;
mod args;
mod client;
mod commands;
mod compose;
mod confirm;
mod cores;
mod demo;
mod exit_codes;
mod families;
#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
mod graph;
mod guest;
mod help;
mod host;
mod image_lock;
mod install;
mod interrupt;
mod output;
mod progress;
#[cfg(test)]
mod reference;
mod session;
mod sizes;
mod snapshot_name;
mod target;
mod terminal;
mod text;
mod tilde;
mod upload;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::CommandFactory;

use crate::args::{Cli, Command};
use crate::output::Output;

fn main() -> ExitCode {
    let (cli, matches) = match output::parse_arguments::<Cli>(help::grouped(Cli::command())) {
        Ok(parsed) => parsed,
        Err(code) => return ExitCode::from(code),
    };
    let output = Output::new(cli.json);
    start_logging(&cli.command);
    match tilde::check_arguments(&matches).and_then(|()| run(cli, &output)) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            output.failure(&failure);
            ExitCode::from(failure.exit_code)
        }
    }
}

fn run(cli: Cli, output: &Output) -> Result<u8, sustain_node::operations::Failure> {
    let config = args::all_configs(&std::env::args_os().collect::<Vec<_>>()).unwrap_or(cli.config);
    let selection = target::Selection { store: cli.store, config };
    match cli.command {
        Command::Push(args) => commands::push::run(args, &selection, output),
        Command::Gather(args) => commands::gather::run(args, &selection, output),
        Command::Rebase(args) => commands::rebase::run(args, &selection, output),
        Command::Gc(args) => commands::gc::run(args, &selection, output),
        Command::Pin(args) => commands::pin::pin(args, &selection, output),
        Command::Pins(args) => commands::pin::pins(args, &selection, output),
        Command::Unpin(args) => commands::pin::unpin(args, &selection, output),
        Command::Key(args) => commands::key::run(args, &selection, output),
        Command::Log(args) => commands::log::run(args, &selection, output),
        Command::Upgrade(args) => commands::upgrade::run(args, &selection, output),
        Command::Verify(args) => commands::verify::run(args, &selection, output),
        Command::Mount(args) => commands::mount::run(&args, &selection, output),
        Command::Ls(args) => commands::files::ls::run(&args, &selection, output),
        Command::Cp(args) => commands::files::cp::run(&args, &selection, output),
        Command::Restore(args) => commands::files::restore::run(&args, &selection, output),
        Command::Versions(args) => commands::files::versions::run(&args, &selection, output),
        Command::Usage(args) => commands::usage::run(&args, &selection, output),
        Command::Address(args) => commands::address::run(&args, &selection, output),
        Command::Cat(args) => commands::cat::run(&args, &selection, output),
        Command::Diff(args) => commands::diff::run(&args, &selection, output),
        Command::Plan(args) => {
            selection.reject_options("plan")?;
            commands::plan::run(&args, output)
        }
        Command::Init(args) => {
            selection.reject_options("init")?;
            commands::init::run(args, output)
        }
        Command::Allow(args) => commands::allow::run(&args, &selection, output),
        Command::Node(args) => commands::node::run(args, &selection, output),
        Command::Status(args) => commands::status::run(args, &selection, output),
        Command::Invite(args) => commands::invite::run(args, &selection, output),
        Command::Join(args) => {
            selection.reject_options("join")?;
            commands::join::run(args, output)
        }
        Command::Remove(args) => commands::remove::run(args, &selection, output),
        Command::Drain(args) => commands::drain::drain(args, &selection, output),
        Command::Undrain(args) => commands::drain::undrain(args, &selection, output),
        Command::Notify(args) => commands::notify::run(args, &selection, output),
        Command::TimeZone(args) => commands::time_zone::run(&args, &selection, output),
        Command::Move(args) => commands::move_service::run(args, &selection, output),
        Command::Copy(args) => commands::copy::copy(args, &selection, output),
        Command::Shrink(args) => commands::copy::shrink(args, &selection, output),
        Command::Drill(args) => commands::drill::run(args, &selection, output),
        Command::Resolve(args) => commands::resolve::run(args, &selection, output),
        Command::DeclareLost(args) => commands::declare_lost::run(args, &selection, output),
        Command::Service(args) => commands::service::run(*args, &selection, output),
        Command::Console(args) => commands::console::run(args, &selection, output),
        Command::Exec(args) => commands::exec::run(args, &selection, output),
        Command::Shell(args) => commands::exec::shell(args, &selection, output),
        Command::Logs(args) => commands::logs::run(args, &selection, output),
        Command::Export(args) => commands::export::run(args, &selection, output),
        Command::Rollback(args) => commands::rollback::run(args, &selection, output),
        Command::Archive(args) => commands::archive::run(args, &selection, output),
        Command::Recover(args) => commands::recover::run(args, &selection, output),
        Command::Doctor(args) => commands::doctor::run(args, &selection, output),
        Command::Completions(args) => commands::completions::run(&args, output),
        Command::ManPages(args) => commands::completions::man_pages(&args),
        Command::Demo(args) => {
            selection.reject_options("demo")?;
            commands::demo::run(args, output)
        }
        Command::DemoCounter(args) => demo::counter::run(&args),
        Command::Discover(args) => commands::discover::run(&args),
        Command::DiskServer(args) => commands::disk_server::run(&args),
    }
}

/// Logs to standard error: at level `info` for the daemon and `warn` for other commands. `SUSTAIN_LOG` overrides
/// this.
fn start_logging(command: &Command) {
    // A node tries addresses to which it may have no route, and quinn warns of each such packet.
    let default =
        if matches!(command, Command::Node(_)) { "info,quinn_udp=error" } else { "warn,quinn_udp=error" };
    let filter = tracing_subscriber::EnvFilter::try_from_env("SUSTAIN_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(default));
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    tracing_subscriber::fmt()
        .fmt_fields(output::EscapedFields)
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(colours)
        .with_target(false)
        .init();
}
