//! Shows a console's output, and follows it from VM to VM.

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::thread;

use sustain_node::admin::access::ConsolePart;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::history::{Shown, plain};
use super::link::{Link, RETRY};
use crate::output::Output;
use crate::text;

pub(super) struct Screen {
    link: Arc<Link>,
    out: File,
    is_interactive: bool,
    shown: Shown,
}

impl Screen {
    pub(super) fn new(link: Arc<Link>, out: File, is_interactive: bool) -> Self {
        Self { link, out, is_interactive, shown: Shown::default() }
    }

    /// Shows the history in `part`, and then all further output. Returns only an error.
    pub(super) fn follow(mut self, mut part: ConsolePart) -> Result<(), Failure> {
        let (link, mut is_off, mut is_lost) = (self.link.clone(), false, false);
        let service = &link.service;
        if self.is_interactive {
            link.notice(&format!("attached to {service} on {}; Ctrl-] detaches", part.node));
        }
        self.replay(&part)?;
        loop {
            if std::mem::replace(&mut is_off, part.is_off) != part.is_off {
                link.notice(&format!("{service} is powered {}", if is_off { "off" } else { "on" }));
            }
            let console = part.console;
            match link.read(Some(console), self.shown.end()) {
                Ok(next) => part = next,
                // Besides the primary, this node's daemon may be restarting.
                Err(failure) if [exit::BUSY, exit::UNREACHABLE].contains(&failure.exit_code) => {
                    if !std::mem::replace(&mut is_lost, true) {
                        link.notice(&format!("reconnecting: {}", failure.error));
                    }
                    thread::sleep(RETRY);
                    continue;
                }
                Err(failure) => return Err(failure),
            }
            if std::mem::take(&mut is_lost) || part.console != console {
                link.notice(&format!("reconnected to {service} on {}", part.node));
            }
            if part.console == console { self.show(&part) } else { self.replay(&part) }?;
        }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.out.write_all(bytes).map_err(|error| Output::write_failure(&error))
    }

    fn replay(&mut self, history: &ConsolePart) -> Result<(), Failure> {
        let new = self.shown.switch_to(history.offset, &history.bytes.0);
        if self.out.is_terminal() {
            self.write(plain(new).replace('\n', "\r\n").as_bytes())
        } else {
            self.write(new)
        }
    }

    fn show(&mut self, part: &ConsolePart) -> Result<(), Failure> {
        let missed = self.shown.push(part.offset, &part.bytes.0);
        if missed > 0 {
            self.link.notice(&format!("{} of output were skipped", text::bytes(missed)));
        }
        self.write(&part.bytes.0)
    }
}
