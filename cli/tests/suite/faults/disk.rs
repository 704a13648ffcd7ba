//! A node's own file system, which can be filled. It is a tmpfs in a private mount namespace, so it disappears with
//! the test's processes.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Only the part in use takes memory.
const SIZE_BYTES: u64 = 4 << 30;
/// The space that `fill` leaves to the filler file. The rest is removed by shrinking the file system.
const FILLER_BYTES: u64 = 32 << 20;
const REFILL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Disk {
    /// Keeps the namespace alive until its standard input closes.
    holder: Child,
    directory: PathBuf,
    filler: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Disk {
    pub(super) fn mount(directory: PathBuf) -> Self {
        fs::create_dir(&directory).unwrap();
        let script = format!("mount -t tmpfs -o size={SIZE_BYTES},mode=700 disk \"$0\" && echo && exec cat");
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", &script]).arg(&directory);
        let holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut disk = Self { holder, directory, filler: None };
        let ready = disk.holder.stdout.as_mut().unwrap().read_exact(&mut [0]);
        assert!(ready.is_ok(), "cannot mount a tmpfs: fault tests need root");
        disk
    }

    /// The same program and arguments, run where the file system is visible.
    pub(super) fn wrap(&self, inner: &Command) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.holder.id().to_string()]);
        command.arg(inner.get_program()).args(inner.get_args());
        command
    }

    /// Fills the file system and keeps it full, as a runaway log file would.
    pub(super) fn fill(&mut self) {
        let usage = rustix::fs::statvfs(self.outside_path()).unwrap();
        self.resize((usage.f_blocks - usage.f_bfree) * usage.f_frsize + FILLER_BYTES);
        let mut file = File::create(self.outside_path().join("filler")).unwrap();
        let mut refill = move || {
            let error = std::iter::repeat_with(|| file.write_all(&[0; 1 << 16])).find_map(Result::err);
            assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
        };
        refill();
        let (stop, stopped) = sync_channel(0);
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                refill();
            }
        });
        self.filler = Some((stop, thread));
    }

    /// Undoes `fill`, if the file system is full.
    pub(super) fn free(&mut self) {
        let Some((stop, thread)) = self.filler.take() else { return };
        drop(stop);
        thread.join().unwrap();
        fs::remove_file(self.outside_path().join("filler")).unwrap();
        self.resize(SIZE_BYTES);
    }

    fn resize(&self, bytes: u64) {
        let options = format!("remount,size={bytes}");
        let mut remount = self.wrap(Command::new("mount").args(["-o", &options]).arg(&self.directory));
        assert!(remount.status().unwrap().success(), "cannot resize {}", self.directory.display());
    }

    fn outside_path(&self) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.holder.id())).join(self.directory.strip_prefix("/").unwrap())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
