//! Saves VMs to a real store and restores them from it, as a node does.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_proto::{NodeId, RegionName, SnapshotId};
use sustain_store::{NoProgress, Push, PushLineage, PushRequest, RegionSource, Store, StoreOptions};
use sustain_vmdriver::disk::SnapshotBlocks;
use sustain_vmdriver::{
    Console, MachineSpec, Power, REGION_ISO, RestoreMode, SnapshotScope, SnapshotSink, StartError, Vm,
    VmDriver, VmState,
};

use crate::disk::driver;
use crate::support::BOOT_TIMEOUT;

/// The snapshots of one VM.
pub(crate) struct History {
    store: Store,
    newest: Option<SnapshotId>,
}

/// The regions of a snapshot, and how many bytes of each the store was told to read.
pub(crate) type Offered = BTreeMap<String, u64>;

struct Sink<'a>(&'a mut Push, Offered);

impl Sink<'_> {
    fn count(&mut self, name: &RegionName, ranges: &[Range<u64>]) {
        *self.1.entry(name.to_string()).or_default() +=
            ranges.iter().map(|range| range.end - range.start).sum::<u64>();
    }
}

impl SnapshotSink for Sink<'_> {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let all = 0..source.bytes();
        self.count(name, changed.unwrap_or(std::slice::from_ref(&all)));
        Ok(match changed {
            None => self.0.ingest(name, source),
            Some(ranges) => self.0.ingest_changes(name, source, ranges),
        }?)
    }

    fn grown_region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        self.count(name, changed);
        Ok(self.0.ingest_grown(name, source, changed)?)
    }
}

impl History {
    pub(crate) fn new(dir: &Path) -> Self {
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        Self { store: Store::open(&dir.join("store"), options).unwrap(), newest: None }
    }

    /// Stores the changes since the newest snapshot, which the VM must have saved or been restored from.
    pub(crate) fn save(&mut self, vm: &mut dyn Vm) -> Offered {
        let scope = if self.newest.is_some() { SnapshotScope::Changes } else { SnapshotScope::Whole };
        let started = Instant::now();
        loop {
            let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([1; 32]), nonce: 1 };
            let request = PushRequest { service: "vm".parse().unwrap(), lineage, time_ms: 0 };
            let mut push = self.store.begin_push(request).unwrap();
            let mut sink = Sink(&mut push, Offered::new());
            if let Err(error) = vm.snapshot(scope, &mut sink) {
                let is_busy = error.kind() == sustain_vmdriver::ErrorKind::Busy;
                assert!(is_busy && started.elapsed() < BOOT_TIMEOUT, "{error:?}");
                continue;
            }
            let offered = sink.1;
            self.newest = Some(push.commit().unwrap().snapshot);
            vm.committed();
            return offered;
        }
    }

    /// Restores the newest snapshot.
    pub(crate) fn restore(
        &self,
        spec: &MachineSpec,
        run_dir: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn Vm>, StartError> {
        let newest = self.newest.unwrap();
        let mut prepared = driver().prepare(spec, run_dir, mode)?;
        if let Some(blocks) = SnapshotBlocks::new(self.store.open_snapshot(newest).unwrap()) {
            prepared.set_disk(Arc::new(blocks));
        }
        if let Some(blocks) = SnapshotBlocks::of_region(self.store.open_snapshot(newest).unwrap(), REGION_ISO)
        {
            prepared.set_iso(Arc::new(blocks));
        }
        self.store.restore(newest, prepared.target(), &NoProgress).unwrap();
        prepared.resume()
    }
}

/// Waits until the console's output from `offset` on contains this text, and returns that output.
pub(crate) fn wait_for_text(console: &dyn Console, mut offset: u64, text: &str) -> String {
    let (started, mut seen) = (Instant::now(), String::new());
    while !seen.contains(text) {
        let output = console.read(offset, 4_096, Duration::from_secs(1));
        offset = output.offset + output.bytes.len() as u64;
        seen += &String::from_utf8_lossy(&output.bytes);
        assert!(started.elapsed() < BOOT_TIMEOUT, "no {text:?} in: {seen}");
    }
    seen
}

/// Types a line on the console, and waits for this text in the output that follows.
pub(crate) fn type_line(vm: &dyn Vm, line: &str, expected: &str) -> String {
    let console = vm.console().unwrap();
    let offset = console.read(u64::MAX, 0, Duration::ZERO).offset;
    assert_eq!(console.write(format!("{line}\n").as_bytes()).unwrap(), line.len() + 1);
    wait_for_text(&*console, offset, expected)
}

/// Polls a VM until it is powered off, calling `meanwhile` each time.
pub(crate) fn wait_until_off(vm: &mut dyn Vm, mut meanwhile: impl FnMut(&mut dyn Vm)) {
    let started = Instant::now();
    while vm.power() == Power::On {
        meanwhile(vm);
        let state = vm.state();
        assert!(matches!(state, VmState::Running | VmState::Paused), "{state:?}");
        assert!(started.elapsed() < BOOT_TIMEOUT, "the guest did not power off");
        std::thread::sleep(Duration::from_millis(10));
    }
}
