//! The caller's terminal, while it is connected to a guest.

use std::io::{self, IsTerminal, Read, Write};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Undoes the modes that a guest's programs commonly set: colours, a hidden cursor, the alternate screen, application
/// keys, bracketed paste and mouse reports.
const RESET: &str =
    "\x1b[0m\x1b[?25h\x1b[?1047l\x1b[?1l\x1b>\x1b[?2004l\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l";

/// Standard input in raw mode, until this is dropped.
pub(crate) struct RawMode(Termios);

impl RawMode {
    pub(crate) fn enter() -> io::Result<Self> {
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

/// The kinds of the frames that `appliance/guest/src/terminal.rs` reads.
const KEYS: u8 = 0;
const SIZE: u8 = 1;

/// The most keys in one frame, and the time between two looks at the terminal's size.
const KEYS_MAX: usize = 4 << 10;
const SIZE_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The keys of standard input and each new size of its terminal, as frames. The first frame is a size.
#[derive(Default)]
pub(crate) struct Keyboard {
    size: Option<[u16; 2]>,
    frame: io::Cursor<Vec<u8>>,
}

fn frame(kind: u8, contents: &[u8]) -> Vec<u8> {
    [&[kind][..], &(contents.len() as u16).to_be_bytes(), contents].concat()
}

impl Keyboard {
    fn next_frame(&mut self) -> io::Result<Vec<u8>> {
        let input = io::stdin();
        loop {
            let size = tcgetwinsize(&input).map(|size| [size.ws_row, size.ws_col])?;
            if self.size.replace(size) != Some(size) {
                return Ok(frame(SIZE, size.map(u16::to_be_bytes).as_flattened()));
            }
            if poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&SIZE_INTERVAL))? > 0 {
                let mut keys = [0; KEYS_MAX];
                return match rustix::io::read(&input, &mut keys)? {
                    0 => Err(io::Error::other("the terminal has been closed")),
                    count => Ok(frame(KEYS, &keys[..count])),
                };
            }
        }
    }
}

impl Read for Keyboard {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.frame.position() == self.frame.get_ref().len() as u64 {
            self.frame = io::Cursor::new(self.next_frame()?);
        }
        self.frame.read(buffer)
    }
}
