//! `snapctl mount`: exposes a store as a read-only file system.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use sustain_base::error_chain;
use sustain_inspect::{Mount, MountError, Unmounted};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::escaped;

use crate::exit_codes::EXIT_CODES;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::target::Selection;

/// Interval between checks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Mount the snapshots of a store as read-only files, until Ctrl-C
///
/// DIR/SERVICE/SNAPSHOT/ contains manifest.json and one file per region (ram, disk0, ...), and DIR/SERVICE/latest
/// links to the newest snapshot. A former snapshot ID or an ID prefix also works as a name. Data is decoded and
/// verified on demand; corrupt data causes an I/O error. Pushes and rebases can run concurrently: new snapshots appear
/// within a second, and open files stay readable. To read a guest's files, use `snapctl ls` and `snapctl cp`.
///
/// Example: snapctl --store ./states mount m
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct MountArgs {
    /// Mount point, an empty directory
    dir: PathBuf,

    /// Allow all users of this machine to read the files
    #[arg(long)]
    allow_other: bool,
}

/// Printed once the file system is mounted.
#[derive(Serialize)]
struct Event {
    event: &'static str,
    path: String,
    store: String,
    pid: u32,
}

pub(crate) fn run(args: &MountArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let store = selection.readable_store()?;
    let directory = store.path().display().to_string();
    // Handle signals before mounting, so that an interrupt cannot leave a stale mount.
    let interrupt = Interrupt::watch();
    let mount = Mount::new(store, &args.dir, args.allow_other).map_err(|error| failure(&error))?;
    let path = mount.path().to_owned();
    let event = Event {
        event: "mounted",
        path: path.display().to_string(),
        store: directory,
        pid: std::process::id(),
    };
    output.result(&event, |event| format!("mounted on {}; Ctrl-C unmounts", escaped(&event.path)))?;
    while !interrupt.is_set() && mount.is_alive() {
        thread::sleep(POLL_INTERVAL);
    }
    if !mount.is_alive() {
        output.message(&format!("{} was unmounted externally", path.display()));
        return Ok(exit::SUCCESS);
    }
    match mount.unmount().map_err(|error| failure(&error))? {
        Unmounted::Clean => output.message(&format!("unmounted {}", path.display())),
        Unmounted::Detached => output.message(&format!(
            "unmounted {}; programs that still have its files open will get errors",
            path.display()
        )),
    }
    Ok(exit::SUCCESS)
}

fn failure(error: &MountError) -> Failure {
    let code = match error {
        MountError::Mounted { .. } => exit::BUSY,
        MountError::NoFolder { .. } | MountError::NotEmpty { .. } => exit::USAGE,
        _ => exit::FAILURE,
    };
    let failure = Failure::new(code, error_chain(error));
    match error.hint() {
        Some(hint) => failure.with_hint(hint),
        None => failure,
    }
}
