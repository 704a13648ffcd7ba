//! `snapctl completions` and `snapctl man-pages`: files that are generated from the command-line grammar.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::args::Cli;
use crate::output::Output;

/// Print a script that completes commands and options in a shell
///
/// The package installs the scripts for bash, fish and zsh.
///
/// Example: snapctl completions bash > ~/.local/share/bash-completion/completions/snapctl
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell: bash, elvish, fish, powershell or zsh
    #[arg(hide_possible_values = true)]
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, output: &Output) -> Result<u8, Failure> {
    // The generator offers hidden commands too, and panics if it cannot write.
    let all = Cli::command();
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set());
    let mut grammar = clap::Command::new("snapctl")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments())
        .subcommands(visible);
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut grammar, "snapctl", &mut script);
    output.data()?.write_all(&script).map_err(|error| Output::write_failure(&error))?;
    Ok(exit::SUCCESS)
}

/// Write one manual page per command, for packagers
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct ManPagesArgs {
    /// Output directory
    dir: PathBuf,
}

pub(crate) fn man_pages(args: &ManPagesArgs) -> Result<u8, Failure> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &args.dir))
        .map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot write to {}: {error}", args.dir.display()))
        })?;
    Ok(exit::SUCCESS)
}
