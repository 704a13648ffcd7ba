//! `snapctl console`: attaches to a guest's serial console.
//!
//! One thread shows the output, one reads standard input, and one types it. The main thread waits for the first of
//! them to end, or for a signal, and restores the terminal.

pub(super) mod history;
mod link;
mod screen;

use std::io::{self, IsTerminal, Read};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use self::link::Link;
use self::screen::Screen;
use crate::client::runtime;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::terminal::RawMode;

/// Ctrl-], as in telnet and virsh.
const DETACH_KEY: u8 = 0x1d;

/// The size and number of reads from standard input that wait to be typed.
const INPUT_PART_BYTES: usize = 4 << 10;
const INPUT_PARTS_MAX: usize = 256;

/// After piped input has ended, the command ends once the guest has been quiet for this long, or after the maximum.
const QUIET: Duration = Duration::from_secs(2);
const LINGER_MAX: Duration = Duration::from_secs(30);

/// Attach to the serial console of a service's guest
///
/// Shows the recent output, then connects the terminal to the guest. Ctrl-] detaches; all other keys, including
/// Ctrl-C, go to the guest. The connection follows the service through restarts, moves and failovers. If standard
/// input is not a terminal, it is typed, and the command ends when the guest has then been quiet for 2 s.
///
/// Example: snapctl console web --log | tail
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ConsoleArgs {
    /// Service name
    service: ServiceName,

    /// Print the recent output as plain text, and exit
    #[arg(long)]
    log: bool,
}

pub(crate) fn run(args: ConsoleArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() && !args.log {
        return Err(Failure::new(exit::USAGE, "an attached console does not support JSON")
            .with_hint("omit --json, or add --log"));
    }
    let link = Arc::new(Link::new(selection.client()?, args.service));
    let is_interactive = !args.log && io::stdin().is_terminal();
    let first = link.first_history(is_interactive)?;
    if args.log {
        let text = history::plain(&first.bytes.0);
        if output.is_json() || !text.is_empty() {
            output.result(&json!({ "service": link.service, "node": first.node, "text": text }), |_| {
                text.clone()
            })?;
        }
        return Ok(exit::SUCCESS);
    }
    let screen = Screen::new(link.clone(), output.data()?, is_interactive);
    let failed =
        |error: io::Error| Failure::new(exit::FAILURE, format!("cannot attach to the console: {error}"));
    let outcome = runtime(&mut Builder::new_current_thread())?.block_on(async {
        let watch = |kind| signal(kind).map_err(failed);
        let (mut interrupt, mut terminate) =
            (watch(SignalKind::interrupt())?, watch(SignalKind::terminate())?);
        let (mut hangup, mut quit) = (watch(SignalKind::hangup())?, watch(SignalKind::quit())?);
        let _raw = is_interactive.then(RawMode::enter).transpose().map_err(failed)?;
        let (ended, mut ends) = tokio::sync::mpsc::channel(3);
        let spawn = |work: Box<dyn FnOnce() -> Option<Result<(), Failure>> + Send>| {
            let ended = ended.clone();
            // The thread ends with the process.
            thread::Builder::new()
                .spawn(move || work().map(|outcome| ended.try_send(outcome)))
                .map_err(failed)
        };
        let ((keys, typed), typist) = (mpsc::sync_channel(INPUT_PARTS_MAX), link.clone());
        spawn(Box::new(move || Some(screen.follow(first))))?;
        spawn(Box::new(move || read_input(&keys, is_interactive)))?;
        spawn(Box::new(move || type_input(&typist, &typed, is_interactive)))?;
        tokio::select! {
            Some(outcome) = ends.recv() => return outcome.map(|()| exit::SUCCESS),
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            _ = quit.recv() => {}
        }
        Ok(exit::INTERRUPTED)
    });
    if is_interactive {
        output.message(&format!("\n[detached from {}]", link.service));
    }
    outcome
}

/// Queues standard input. Returns an outcome if that ends the command.
fn read_input(keys: &mpsc::SyncSender<Vec<u8>>, is_interactive: bool) -> Option<Result<(), Failure>> {
    let mut buffer = [0; INPUT_PART_BYTES];
    loop {
        let part = match io::stdin().lock().read(&mut buffer) {
            Ok(0) => return is_interactive.then_some(Ok(())),
            Ok(bytes) => &buffer[..bytes],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                return Some(Err(Failure::new(
                    exit::FAILURE,
                    format!("cannot read standard input: {error}"),
                )));
            }
        };
        if !is_interactive {
            keys.send(part.to_vec()).ok()?;
        } else if part.contains(&DETACH_KEY) {
            return Some(Ok(()));
        } else {
            // Like a serial line, a full queue drops keys. Waiting would disable the detach key.
            let _ = keys.try_send(part.to_vec());
        }
    }
}

/// Types the queued input. Returns an outcome if that ends the command.
fn type_input(
    link: &Link,
    typed: &mpsc::Receiver<Vec<u8>>,
    is_interactive: bool,
) -> Option<Result<(), Failure>> {
    // A script's input is meant for the guest's state at its start.
    let console = link.console();
    for part in typed {
        match link.type_on(if is_interactive { link.console() } else { console }, &part) {
            Ok(()) => {}
            Err(failure) if is_interactive => {
                // The keys behind it were typed without seeing the guest's response.
                typed.try_iter().for_each(drop);
                link.notice(&format!("input was dropped: {}", failure.error));
            }
            Err(failure) => return Some(Err(failure)),
        }
    }
    if is_interactive {
        return None;
    }
    let ended = Instant::now();
    while ended.elapsed() < QUIET || (link.quiet_for() < QUIET && ended.elapsed() < LINGER_MAX) {
        thread::sleep(QUIET / 20);
    }
    Some(Ok(()))
}
