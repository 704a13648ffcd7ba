//! The watcher: a small process that unmounts if this process is killed.
//!
//! It reads a pipe whose write end only this process holds. A line means a clean shutdown; end of file without one
//! means that this process died. The watcher removes only an unresponsive mount, so it never removes a later one.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use super::helper;

/// The script lists the directory, which requires a live process. A `stat` would not do: the kernel caches attributes
/// for a while, and a dying process closes the pipe before its FUSE channel.
///
/// Arguments: the mount point, then the unmount command. Terminal signals are meant for the parent and are ignored.
const WATCH: &str = r#"
trap '' HUP INT QUIT TERM
cd /
read -r _ && exit 0
ls -A -- "$1" > /dev/null 2>&1 && exit 0
shift
exec "$@"
"#;

/// The watcher of a mount.
#[derive(Debug)]
pub(crate) struct Watcher {
    process: Child,
    pipe: Option<ChildStdin>,
}

impl Watcher {
    /// Starts the watcher process.
    pub(crate) fn start(path: &Path) -> io::Result<Self> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WATCH, "sustain-mount-watcher"]).arg(path);
        match helper::find() {
            Some(program) if !rustix::process::geteuid().is_root() => {
                command.args([program, "-u", "-z", "--"]).arg(path)
            }
            _ => command.args(["umount", "-l", "--"]).arg(path),
        };
        // Use a separate process group, so that Ctrl-C does not reach it.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = command.spawn()?;
        let pipe = process.stdin.take();
        Ok(Self { process, pipe })
    }

    /// Stops the watcher after a successful unmount.
    pub(crate) fn dismiss(mut self) {
        if let Some(mut pipe) = self.pipe.take() {
            // The write fails only if the watcher has already exited.
            let _ = pipe.write_all(b"done\n");
        }
        let _ = self.process.wait();
    }
}
