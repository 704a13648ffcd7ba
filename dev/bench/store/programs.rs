//! The commands that each program runs for each step. This file has `snapctl`; `peers` has the others.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::states::REGIONS;

/// A step of the benchmark.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Step<'a> {
    /// Create the repository.
    Init,
    /// Store a state, given its number and directory.
    Push(usize, &'a Path),
    /// Restore the newest state, given its number, into an empty directory.
    Gather(usize, &'a Path),
    /// Read and verify all stored data.
    Verify,
    /// Keep the newest state only.
    Rebase,
}

/// A program's role in the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// `snapctl`.
    Ours,
    /// `snapctl` with change lists.
    Listed,
    /// An alternative. Ratios use the fastest of these.
    Rival,
    /// An alternative that takes minutes. It is measured once and excluded from the speed ratios.
    Slow,
}

impl Side {
    pub(crate) fn is_ours(self) -> bool {
        matches!(self, Self::Ours | Self::Listed)
    }
}

/// A program and its settings.
pub(crate) trait Program {
    /// The name in the table.
    fn name(&self) -> &'static str;

    /// The program's role.
    fn side(&self) -> Side;

    /// The path of the program.
    fn file(&self) -> PathBuf;

    /// The argument that prints the version.
    fn version_argument(&self) -> &'static str {
        "--version"
    }

    /// The commands for a step, or none if the program has no such step.
    fn commands(&self, repository: &Path, step: Step<'_>) -> Vec<Command>;
}

/// `snapctl`.
pub(crate) struct Snapctl {
    /// The path of the program.
    pub(crate) file: PathBuf,
    /// Whether it gets change lists.
    pub(crate) has_lists: bool,
}

impl Program for Snapctl {
    fn name(&self) -> &'static str {
        if self.has_lists { "snapctl, lists" } else { "snapctl" }
    }

    fn side(&self) -> Side {
        if self.has_lists { Side::Listed } else { Side::Ours }
    }

    fn file(&self) -> PathBuf {
        self.file.clone()
    }

    fn commands(&self, repository: &Path, step: Step<'_>) -> Vec<Command> {
        let mut command = Command::new(&self.file);
        command.arg("--store").arg(repository);
        match step {
            Step::Init => return Vec::new(),
            Step::Push(number, state) => {
                command.args(["push", "mail"]);
                for region in REGIONS {
                    command.arg(format!("--region={region}={}", state.join(region).display()));
                    if self.has_lists && number > 1 {
                        let list = state.join(format!("{region}.changed"));
                        command.arg(format!("--changed={region}={}", list.display()));
                    }
                }
            }
            Step::Gather(_, to) => {
                command.args(["gather", "mail@latest", "--to"]).arg(to);
            }
            Step::Verify => {
                command.arg("verify");
            }
            Step::Rebase => {
                command.args(["rebase", "mail"]);
            }
        }
        vec![command]
    }
}
