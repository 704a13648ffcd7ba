//! Confirmation of destructive commands.

use std::io::{self, BufRead, IsTerminal, Read};

use clap::Args;
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::output::Output;

/// The longest answer that is read.
const ANSWER_BYTES_MAX: u64 = 256;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirm {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl Confirm {
    /// Whether the user has agreed in advance or can be asked.
    pub(crate) fn is_possible(self) -> bool {
        self.yes || io::stdin().is_terminal()
    }

    /// States the `consequence`, a sentence without its full stop, and succeeds if the user agrees to it.
    pub(crate) fn ask(self, consequence: &str, output: &Output) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(Failure::new(exit::USAGE, format!("confirmation is required: {consequence}"))
                .with_hint("run the command in a terminal, or pass --yes"));
        }
        output.message(&format!("warning: {consequence}.\nContinue? [y/N]"));
        let mut answer = String::new();
        let read = io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
        read.map_err(|error| Failure::new(exit::FAILURE, format!("cannot read the answer: {error}")))?;
        if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            return Ok(());
        }
        Err(Failure::new(exit::FAILURE, "cancelled; nothing was changed"))
    }
}
