//! Raw mode for the caller's terminal.

use std::io::{self, IsTerminal, Write};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};

/// Undoes the modes that a guest's programs commonly set: colours, a hidden cursor, the alternate screen, application
/// keys, bracketed paste and mouse reports.
const RESET: &str =
    "\x1b[0m\x1b[?25h\x1b[?1047l\x1b[?1l\x1b>\x1b[?2004l\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l";

/// Standard input in raw mode, until this is dropped.
pub(super) struct RawMode(Termios);

impl RawMode {
    pub(super) fn enter() -> io::Result<Self> {
        let saved = tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Both fail only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
        if io::stdout().is_terminal() {
            let _ = write!(io::stdout(), "{RESET}").and_then(|()| io::stdout().flush());
        }
    }
}
