//! A node's own file system, which can be filled, fail, hang or lose power. It is in a private mount namespace, so it
//! disappears with the test's processes.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use sustain_testkit::process::output;

/// Only the part in use takes space.
const SIZE_BYTES: u64 = 4 << 30;
/// The space that `fill` writes to. The rest is removed by shrinking a tmpfs, or by allocating it on a device.
const FILLER_BYTES: u64 = 32 << 20;
const REFILL_INTERVAL: Duration = Duration::from_millis(20);

/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` discards everything that was not synced, and makes all
/// further access fail. XFS has the same call, and so has btrfs in recent kernels.
const SHUT_DOWN: &str =
    r#"perl -e 'open(D, "<", shift) && ioctl(D, 0x8004587d, $flags = pack("L", 2)) or die $!' "$0""#;

/// The loop device is released only when the node's last process has gone.
const UNMOUNT: &str = r#"
    until umount "$0"; do sleep 0.05; done
    while losetup --associated "$0.img" | grep -q .; do sleep 0.05; done"#;
const MOUNT: &str = r#"mount -o loop "$0.img" "$0""#;

/// A file system on a loop device.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    const fn mkfs(self) -> &'static str {
        match self {
            Self::Ext4 => "mkfs.ext4 -q -m 0 -E assume_storage_prezeroed=1",
            Self::Xfs => "mkfs.xfs -q",
            Self::Btrfs => "mkfs.btrfs -q",
        }
    }
}

/// What is wrong with a file system, besides a lack of space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Healthy,
    Failed,
    Hung,
}

pub(crate) struct Disk {
    /// Keeps the namespace alive until its standard input closes.
    holder: Child,
    directory: PathBuf,
    has_device: bool,
    pub(crate) condition: Condition,
    filler: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Disk {
    /// A tmpfs.
    pub(crate) fn mount(directory: PathBuf) -> Self {
        Self::mount_with(
            directory,
            &format!("mount -t tmpfs -o size={SIZE_BYTES},mode=700 disk \"$0\""),
            false,
        )
    }

    /// An ext4 on a loop device, which can lose power.
    pub(crate) fn mount_ext4(directory: PathBuf) -> Self {
        Self::mount_sized(directory, FileSystem::Ext4, 2 * SIZE_BYTES)
    }

    /// A file system on a loop device of this size.
    pub(crate) fn mount_sized(directory: PathBuf, file_system: FileSystem, bytes: u64) -> Self {
        let mkfs = file_system.mkfs();
        let script = format!(
            r#"truncate -s {bytes} "$0.img" && {mkfs} "$0.img" >/dev/null && {MOUNT} && chmod 700 "$0" && sync -f "$0""#
        );
        Self::mount_with(directory, &script, true)
    }

    fn mount_with(directory: PathBuf, mount: &str, has_device: bool) -> Self {
        fs::create_dir(&directory).unwrap();
        let script = format!("{mount} && echo && exec cat");
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", &script]).arg(&directory);
        let holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut disk = Self { holder, directory, has_device, condition: Condition::Healthy, filler: None };
        let ready = disk.holder.stdout.as_mut().unwrap().read_exact(&mut [0]);
        assert!(ready.is_ok(), "cannot mount a file system: fault tests need root");
        disk
    }

    /// The same program and arguments, run where the file system is visible.
    pub(crate) fn wrap(&self, inner: &Command) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.holder.id().to_string()]);
        command.arg(inner.get_program()).args(inner.get_args());
        command
    }

    /// Fills the file system and keeps it full, as a runaway log file would.
    pub(crate) fn fill(&mut self) {
        let usage = rustix::fs::statvfs(self.outside_path()).unwrap();
        let mut file =
            File::options().create(true).append(true).open(self.outside_path().join("filler")).unwrap();
        if self.has_device {
            // btrfs can refuse some of the space that it reports as free.
            for step in 1..usage.f_bavail * usage.f_frsize / FILLER_BYTES {
                if fallocate(&file, FallocateFlags::empty(), (step - 1) * FILLER_BYTES, FILLER_BYTES).is_err()
                {
                    break;
                }
            }
        } else {
            self.resize((usage.f_blocks - usage.f_bfree) * usage.f_frsize + FILLER_BYTES);
        }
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
    pub(crate) fn free(&mut self) {
        let Some((stop, thread)) = self.filler.take() else { return };
        drop(stop);
        thread.join().unwrap();
        fs::remove_file(self.outside_path().join("filler")).unwrap();
        if !self.has_device {
            self.resize(SIZE_BYTES);
        }
    }

    /// Discards the writes that were not synced. The node must have been killed, and the file system needs a device.
    pub(crate) fn cut_power(&self) {
        self.run(SHUT_DOWN);
        self.mount_again();
    }

    fn mount_again(&self) {
        self.run(UNMOUNT);
        self.run(MOUNT);
    }

    /// Flips a bit on the device in the blocks at these offsets of a file, so that btrfs fails to read them. The node
    /// must have been killed, and must not need the middle of those blocks.
    pub(crate) fn rot(&self, path: &str, offsets: &[u64]) {
        const MARK: &[u8] = b"the mark of a rotten block";
        const MARK_OFFSET: u64 = 3_000;
        let file = File::options().write(true).open(self.outside_path().join(path)).unwrap();
        for offset in offsets {
            file.write_all_at(MARK, offset + MARK_OFFSET).unwrap();
        }
        drop(file);
        self.run(UNMOUNT);
        let device =
            File::options().read(true).write(true).open(self.directory.with_extension("img")).unwrap();
        for at in (MARK_OFFSET..device.metadata().unwrap().len()).step_by(4_096) {
            let mut found = [0; MARK.len()];
            device.read_exact_at(&mut found, at).unwrap();
            if found == MARK {
                device.write_all_at(&[MARK[0] ^ 1], at).unwrap();
            }
        }
        self.run(MOUNT);
        assert!(fs::read(self.outside_path().join(path)).is_err(), "{path} is still readable");
    }

    /// Makes all access to an ext4 fail, while the node keeps running.
    pub(crate) fn fail(&mut self) {
        self.run(SHUT_DOWN);
        self.condition = Condition::Failed;
    }

    /// Makes all writes to an ext4 block.
    pub(crate) fn hang(&mut self) {
        self.run(r#"fsfreeze --freeze "$0""#);
        self.condition = Condition::Hung;
    }

    /// Undoes `hang`, or `fail` once the node has been killed.
    pub(crate) fn repair(&mut self) {
        match std::mem::replace(&mut self.condition, Condition::Healthy) {
            Condition::Healthy => {}
            Condition::Failed => self.mount_again(),
            Condition::Hung => self.run(r#"fsfreeze --unfreeze "$0""#),
        }
    }

    /// Runs a script with the file system's directory as `$0`.
    fn run(&self, script: &str) {
        let mut shell = Command::new("timeout");
        output(&mut self.wrap(shell.args(["60", "sh", "-ec", script]).arg(&self.directory))).unwrap();
    }

    /// Removes all files. The node must have been killed.
    pub(super) fn wipe(&self) {
        let mut find = Command::new("find");
        output(&mut self.wrap(find.arg(&self.directory).args(["-mindepth", "1", "-delete"]))).unwrap();
    }

    /// Removes a directory, given relative to the file system. The node must have been killed.
    pub(super) fn remove(&self, path: &str) {
        fs::remove_dir_all(self.outside_path().join(path)).unwrap();
    }

    /// Sets the size of a tmpfs.
    pub(crate) fn resize(&self, bytes: u64) {
        let options = format!("remount,size={bytes}");
        let mut remount = self.wrap(Command::new("mount").args(["-o", &options]).arg(&self.directory));
        assert!(remount.status().unwrap().success(), "cannot resize {}", self.directory.display());
    }

    /// The directory of the file system, as this process reaches it.
    pub(crate) fn outside_path(&self) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.holder.id())).join(self.directory.strip_prefix("/").unwrap())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A process that is blocked on a frozen file system cannot be killed.
        if self.condition == Condition::Hung {
            self.repair();
        }
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
