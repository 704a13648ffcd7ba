//! Disk fixtures.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_vmdriver::disk::{BlockSource, ChunkContent, Disk, DiskOptions, DiskOrigin, Unavailable};

pub(crate) const MIB: u64 = 1 << 20;

/// Options that use the stand-alone disk server.
pub(crate) fn options() -> DiskOptions {
    DiskOptions { server: vec![env!("CARGO_BIN_EXE_sustain-disk-server").into()], syncs: false }
}

/// A directory with an image, and a disk based on it.
pub(crate) struct Fixture {
    pub(crate) disk: Option<Disk>,
    pub(crate) image: PathBuf,
    pub(crate) dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates an image with data in its first quarter, and a disk based on it.
    pub(crate) fn new(bytes: u64) -> Self {
        Self::with(bytes, &options())
    }

    /// Like [`Self::new`], with other options.
    pub(crate) fn with(bytes: u64, options: &DiskOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        let file = File::create(&image).unwrap();
        file.set_len(bytes).unwrap();
        let mut random = StdRng::seed_from_u64(bytes);
        for block in 0..bytes / 4 / 4_096 {
            file.write_all_at(&random.random::<[u8; 8]>().repeat(512), block * 4_096).unwrap();
        }
        let origin = DiskOrigin::Image(image.clone());
        let disk = Disk::create(&dir.path().join("disk"), origin, options).unwrap();
        Self { disk: Some(disk), image, dir }
    }

    pub(crate) fn disk(&mut self) -> &mut Disk {
        self.disk.as_mut().unwrap()
    }

    pub(crate) fn socket(&self) -> &Path {
        self.disk.as_ref().unwrap().socket()
    }

    /// The disk's NBD URI.
    pub(crate) fn uri(&self) -> String {
        format!("nbd+unix:///disk0?socket={}", self.socket().display())
    }
}

/// Kills the disk server and waits until its replacement responds.
pub(crate) fn kill_server(disk: &Disk) {
    let (pid, restarts) = disk.process();
    let pid = pid.expect("the disk server is running").to_string();
    assert!(Command::new("kill").args(["-KILL", &pid]).status().unwrap().success());
    wait_for("restarted server", || disk.process().1 > restarts && disk.process().0.is_some());
}

/// Waits for a condition.
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(30), "no {what} after 30 s");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// An in-memory block source that can be made to fail.
pub(crate) struct MemorySource {
    pub(crate) bytes: Vec<u8>,
    pub(crate) fails: AtomicBool,
    pub(crate) requested: Mutex<Vec<u64>>,
}

impl MemorySource {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, fails: AtomicBool::new(false), requested: Mutex::new(Vec::new()) }
    }
}

impl BlockSource for MemorySource {
    fn bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        self.requested.lock().push(chunk);
        if self.fails.load(Ordering::SeqCst) {
            return Err(Unavailable::new("injected failure"));
        }
        let start = chunk as usize * 65_536;
        buffer.copy_from_slice(&self.bytes[start..start + buffer.len()]);
        Ok(ChunkContent::Data)
    }
}
