//! The example service, a sink and an HTTP client.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_proto::{Region, RegionName, ServiceName};
use sustain_store::{RegionSource, RestoreTarget};
use sustain_testkit::example::copy_example;
use sustain_testkit::http;
use sustain_vmdriver::{CommandDriver, CommandSettings, MachineSpec, PortForward, SnapshotSink, Vm};

/// A private copy of the example, with its run directory.
pub(crate) struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        copy_example(env!("CARGO_TARGET_TMPDIR"), &dir.path().join("programs"));
        Self { dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces one of the example's programs.
    pub(crate) fn replace(&self, verb: &str, script: &str) {
        let path = self.path("programs").join(verb);
        // Write from another process: if this one forked while the file was open, executing it would fail with
        // ETXTBSY.
        let write = "rm -f \"$1\" && printf '#!/bin/sh\\n%s\\n' \"$2\" > \"$1\" && chmod 755 \"$1\"";
        let written = Command::new("sh").args(["-c", write, "sh"]).arg(&path).arg(script).status().unwrap();
        assert!(written.success());
    }

    pub(crate) fn remove(&self, verb: &str) {
        fs::remove_file(self.path("programs").join(verb)).unwrap();
    }

    pub(crate) fn driver(&self) -> CommandDriver {
        CommandDriver::new(self.settings())
    }

    pub(crate) fn settings(&self) -> CommandSettings {
        CommandSettings {
            folder: self.path("programs"),
            snapshot_timeout: Duration::from_secs(60),
            start_timeout: Duration::from_secs(60),
            alive_interval: Duration::from_millis(10),
        }
    }
}

pub(crate) fn spec() -> MachineSpec {
    let mut spec = MachineSpec::with_kernel(ServiceName::new("counter").unwrap(), "");
    spec.kernel = None;
    let host = "127.0.0.1:0".parse().unwrap();
    spec.forwards = vec![PortForward { host, guest_port: 80 }, PortForward { host, guest_port: 81 }];
    spec
}

/// Returns the server's count and the id of its state.
pub(crate) fn ask(vm: &dyn Vm, path: &str) -> (u64, String) {
    let value = http::get(vm.forwards()[0].host, path, Duration::from_secs(60)).unwrap().json().unwrap();
    (value["count"].as_u64().unwrap(), value["boot_id"].as_str().unwrap().to_owned())
}

pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(30), "timed out after 30 s waiting for: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether a process exists and is not a zombie.
pub(crate) fn is_running(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

/// A snapshot's regions, in memory.
#[derive(Debug, Default)]
pub(crate) struct Regions(pub(crate) BTreeMap<String, Vec<u8>>);

impl SnapshotSink for Regions {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        assert!(changed.is_none(), "the command driver always passes entire regions");
        let mut bytes = vec![0; usize::try_from(source.bytes())?];
        source.read_at(0, &mut bytes)?;
        self.0.insert(name.to_string(), bytes);
        Ok(())
    }
}

impl Regions {
    /// Writes the regions as a store's restore would.
    pub(crate) fn restore(&self, target: &dyn RestoreTarget) {
        for (name, bytes) in &self.0 {
            let region = Region { name: RegionName::new(name.as_str()).unwrap(), bytes: bytes.len() as u64 };
            let file = target.open(&region).unwrap().unwrap();
            file.set_len(region.bytes).unwrap();
            file.write_all_at(bytes, 0).unwrap();
        }
        target.finish().unwrap();
    }
}
