//! A fixture for the mail guest, and helpers to reach it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use std::{io, thread};

use sustain_testkit::mail::MailServer;
use sustain_vmdriver::disk::{BlockSource, ChunkContent, DiskOptions, Unavailable};
use sustain_vmdriver::{
    ChannelEnd, ChannelInput, ChannelLink, DiskSpec, GuestAgent, GuestCommand, MachineSpec, PortForward,
    QemuDriver, RestoreMode, Vm, VmDriver, WakeReport,
};
use tempfile::TempDir;

use crate::support::Regions;
pub(crate) use crate::support::wait_for_agent;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The guest's files, and a scratch directory.
pub(crate) struct Fixture {
    guest: PathBuf,
    dir: TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let target = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");
        let guest = std::env::var_os("SUSTAIN_GUEST_MAIL_DIR")
            .map_or_else(|| Path::new(target).join("guest-mail"), PathBuf::from);
        assert!(guest.join("disk.raw").exists(), "{} has no guest: run `make guest-mail`", guest.display());
        // On disk, not in memory: the guest's writes may take hundreds of MiB.
        let dir = tempfile::tempdir_in(target).unwrap();
        Self { guest, dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn spec(&self) -> MachineSpec {
        let mut spec = MachineSpec::with_kernel("mail".parse().unwrap(), self.guest.join("vmlinuz"));
        spec.initramfs = Some(self.guest.join("initramfs.cpio.gz"));
        spec.memory_bytes = 384 << 20;
        spec.qemu = std::env::var_os("SUSTAIN_QEMU").map(PathBuf::from);
        spec.disk = Some(DiskSpec { image: self.guest.join("disk.raw") });
        let forward = |guest_port| PortForward { host: "127.0.0.1:0".parse().unwrap(), guest_port };
        spec.forwards = vec![forward(25), forward(110), forward(143)];
        spec
    }
}

/// The host addresses of a VM's mail ports.
pub(crate) fn server(vm: &dyn Vm) -> MailServer {
    let host = |port| vm.forwards().iter().find(|forward| forward.guest_port == port).unwrap().host;
    MailServer { smtp: host(25), pop3: host(110), imap: host(143) }
}

/// A driver that uses the stand-alone disk server.
pub(crate) fn driver() -> QemuDriver {
    let server = vec![env!("CARGO_BIN_EXE_sustain-disk-server").into()];
    QemuDriver::new().with_disks(DiskOptions { server, syncs: false })
}

/// A snapshot's disk as a block source.
struct Blocks(Vec<u8>);

impl BlockSource for Blocks {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        let start = usize::try_from(chunk).unwrap() << 16;
        buffer.copy_from_slice(&self.0[start..start + buffer.len()]);
        Ok(ChunkContent::Data)
    }
}

/// Restores a VM from its regions.
pub(crate) fn restore(spec: &MachineSpec, mut regions: Regions, run_dir: &Path) -> Box<dyn Vm> {
    let mut prepared = driver().prepare(spec, run_dir, RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    prepared.set_disk(Arc::new(Blocks(regions.0.remove("disk0").unwrap())));
    prepared.resume().unwrap()
}

/// Echoes every line on the guest channel.
pub(crate) fn answer(end: ChannelEnd) -> impl Drop {
    let (sender, inputs) = sync_channel(16);
    let link = ChannelLink::start(end, move |input| drop(sender.send(input))).unwrap();
    let thread = thread::spawn(move || {
        while let Ok(ChannelInput::Line(line)) = inputs.recv() {
            let answered = link.send(std::str::from_utf8(&line).unwrap());
            assert!(answered);
        }
    });
    Answering(Some(thread))
}

struct Answering(Option<thread::JoinHandle<()>>);

impl Drop for Answering {
    fn drop(&mut self) {
        // The thread exits with the VM.
        drop(self.0.take());
    }
}

pub(crate) fn wait_for_wake(vm: &mut dyn Vm) -> WakeReport {
    let started = Instant::now();
    loop {
        if let Some(report) = vm.take_wake_report() {
            return report;
        }
        assert!(started.elapsed() < TIMEOUT, "no report of the post-restore steps");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Runs a script that must succeed, and returns its output.
pub(crate) fn run(agent: &dyn GuestAgent, script: &str) -> String {
    let command = GuestCommand {
        program: "sh".to_owned(),
        arguments: vec!["-c".to_owned(), script.to_owned()],
        environment: Vec::new(),
        deadline: TIMEOUT,
    };
    let mut output = Vec::new();
    let exit = agent.run(&command, &mut io::empty(), &mut output).unwrap();
    assert_eq!(exit.code, Some(0), "{script}: {}", exit.stderr_tail);
    String::from_utf8(output).unwrap()
}
