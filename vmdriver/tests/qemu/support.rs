//! Shared helpers for tests with a real guest: its spec, an HTTP client and a sink.

use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::fs::File;
use std::sync::Arc;

use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Region, RegionName, ServiceName};
use sustain_store::{RegionSource, RestoreTarget};
use sustain_testkit::http;
use sustain_vmdriver::{Accel, GuestAgent, GuestError, MachineSpec, PortForward, SnapshotSink, Vm};

/// Guest memory is small, so that copying and comparing it is fast.
pub(crate) const MEMORY_BYTES: u64 = 128 << 20;

/// Booting takes about 3.5 s under emulation on an idle host, and longer on a busy one.
pub(crate) const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// A running guest responds within milliseconds, a just restored one within a second. This only detects a hang.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// The spec of the test guest. `SUSTAIN_QEMU` overrides the QEMU program.
pub(crate) fn spec(service: &str) -> MachineSpec {
    let dir = env::var_os("SUSTAIN_GUEST_DIR").map_or_else(
        || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/guest")),
        PathBuf::from,
    );
    let (kernel, initramfs) = (dir.join("vmlinuz"), dir.join("initramfs.cpio.gz"));
    for file in [&kernel, &initramfs] {
        assert!(file.exists(), "{} is missing: run `make setup`", file.display());
    }
    let mut spec = MachineSpec::with_kernel(ServiceName::new(service).unwrap(), kernel);
    spec.initramfs = Some(initramfs);
    spec.memory_bytes = MEMORY_BYTES;
    spec.qemu = env::var_os("SUSTAIN_QEMU").map(PathBuf::from);
    let host = "127.0.0.1:0".parse().unwrap();
    spec.forwards = vec![PortForward { host, guest_port: 8080 }];
    spec
}

/// Like [`spec`], for tests that do not wait for a boot. It skips the KVM probe, which takes almost a second in each
/// test process on a host where KVM does not work.
pub(crate) fn emulated_spec(service: &str) -> MachineSpec {
    MachineSpec { accel: Accel::Tcg, ..spec(service) }
}

/// The counter's response.
#[derive(Debug, Clone, PartialEq, serde::Deserialize)]
pub(crate) struct Count {
    pub(crate) count: u64,
    pub(crate) boot_id: String,
    pub(crate) uptime_ms: u64,
}

/// Sends one HTTP request. Returns `None` unless a complete, successful response arrives.
pub(crate) fn get(address: SocketAddr, path: &str, timeout: Duration) -> Option<String> {
    http::get(address, path, timeout).and_then(http::Response::text).ok()
}

/// Waits until the guest has booted. The host accepts connections from the start, but one made before the guest
/// listens is answered late or never, so the first attempts are short. Later ones leave a slow guest more time.
#[track_caller]
pub(crate) fn wait_for_boot(vm: &mut dyn Vm) -> Count {
    let address = vm.forwards()[0].host;
    let started = Instant::now();
    loop {
        let timeout = (started.elapsed() / 20).max(Duration::from_millis(300));
        if let Some(body) = get(address, "/peek", timeout) {
            return serde_json::from_str(&body).unwrap();
        }
        assert!(
            started.elapsed() < BOOT_TIMEOUT,
            "no answer from the guest; the VM is {:?}, and its console shows {:?}",
            vm.state(),
            console_text(vm)
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Reboots the guest that has this boot ID, and returns its first answer afterwards.
pub(crate) fn reboot(vm: &mut dyn Vm, boot_id: &str) -> Count {
    // The machine resets without a response. A slow guest may answer other requests before it does.
    assert_eq!(get(vm.forwards()[0].host, "/reboot", Duration::from_secs(2)), None);
    let started = Instant::now();
    loop {
        let answer = wait_for_boot(vm);
        if answer.boot_id != boot_id {
            return answer;
        }
        assert!(started.elapsed() < BOOT_TIMEOUT, "the guest has not rebooted");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The guest's output on its serial port.
fn console_text(vm: &dyn Vm) -> Option<String> {
    let output = vm.console()?.read(0, usize::MAX, Duration::ZERO);
    Some(String::from_utf8_lossy(&output.bytes).into_owned())
}

pub(crate) fn wait_for_agent(vm: &mut dyn Vm) -> Arc<dyn GuestAgent> {
    let started = Instant::now();
    loop {
        match vm.guest_agent() {
            Ok(agent) => return agent,
            Err(error) => assert!(matches!(error, GuestError::Absent), "{error:?}"),
        }
        assert!(
            started.elapsed() < BOOT_TIMEOUT,
            "the guest agent did not start; the VM is {:?}",
            vm.state()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Queries the counter exactly once, because a retry could count twice.
pub(crate) fn ask(vm: &mut dyn Vm, path: &str) -> Count {
    match http::get(vm.forwards()[0].host, path, ANSWER_TIMEOUT).and_then(http::Response::text) {
        Ok(body) => serde_json::from_str(&body).unwrap(),
        Err(error) => panic!(
            "no answer to {path}: {error}; the VM is {:?}, and its console shows {:?}",
            vm.state(),
            console_text(vm)
        ),
    }
}

/// Makes the guest write `pages` random pages per second within `mib` MiB. Idempotent.
pub(crate) fn set_load(vm: &dyn Vm, pages: u64, mib: u64) {
    let path = format!("/load?pages={pages}&mib={mib}");
    let started = Instant::now();
    while get(vm.forwards()[0].host, &path, ANSWER_TIMEOUT).is_none() {
        assert!(started.elapsed() < BOOT_TIMEOUT, "no answer to {path}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The regions of a snapshot, in memory.
#[derive(Debug, Default, Clone)]
pub(crate) struct Regions(pub(crate) BTreeMap<String, Vec<u8>>);

impl SnapshotSink for Regions {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let length = usize::try_from(source.bytes())?;
        let (ranges, mut bytes) = match changed {
            None => (source.data_ranges()?, vec![0; length]),
            Some(ranges) => (chunk_aligned(ranges, source.bytes()), self.0.remove(name.as_str()).unwrap()),
        };
        assert_eq!(bytes.len(), length, "a region keeps its size");
        for range in ranges {
            let (start, end) = (usize::try_from(range.start)?, usize::try_from(range.end)?);
            source.read_at(range.start, &mut bytes[start..end])?;
        }
        self.0.insert(name.to_string(), bytes);
        Ok(())
    }
}

/// Widens the ranges to chunk boundaries, as a store does.
fn chunk_aligned(ranges: &[Range<u64>], bytes: u64) -> Vec<Range<u64>> {
    let chunk = CHUNK_BYTES as u64;
    let widen =
        |range: &Range<u64>| range.start / chunk * chunk..bytes.min(range.end.next_multiple_of(chunk));
    ranges.iter().map(widen).collect()
}

impl Regions {
    /// Writes the regions as a store's restore would.
    pub(crate) fn restore(&self, target: &dyn RestoreTarget) -> std::io::Result<()> {
        for (name, bytes) in &self.0 {
            let region = Region { name: RegionName::new(name.as_str()).unwrap(), bytes: bytes.len() as u64 };
            let Some(file): Option<File> = target.open(&region)? else { continue };
            if !target.is_blank(&region) {
                file.set_len(0)?;
                file.set_len(region.bytes)?;
            }
            for (position, chunk) in bytes.chunks(1 << 16).enumerate() {
                if chunk.iter().any(|byte| *byte != 0) {
                    file.write_all_at(chunk, (position << 16) as u64)?;
                }
            }
        }
        target.finish()
    }
}
