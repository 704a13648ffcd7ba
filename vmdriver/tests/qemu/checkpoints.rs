//! Snapshots at the rate of a checkpoint log: none is refused, they stay small, and the clock keeps up.

use std::error::Error;
use std::ops::Range;
use std::time::{Duration, Instant};

use sustain_proto::RegionName;
use sustain_store::RegionSource;
use sustain_vmdriver::{SnapshotScope, SnapshotSink, SnapshotTimings, Vm, VmDriver};

use crate::clock_client::{ClockClient, TOLERANCE_MS};
use crate::disk::{driver, instants, number_in_memory, number_on_disk, spec_with_disk};
use crate::support::{Regions, set_load, wait_for_agent, wait_for_boot};

const INTERVAL: Duration = Duration::from_millis(10);
const SNAPSHOTS: usize = 500;

/// The pauses of the snapshots add up to more. The test guest sets its clock only to whole seconds.
const OFFSET_MS_MAX: i64 = 1_500;

/// Frequent pauses put up to 5 s between two corrections, and each takes a few seconds more in an emulated guest.
const CORRECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Reads the changed ranges, and compares each device state with the previous one.
#[derive(Default)]
struct Changes {
    buffer: Vec<u8>,
    pages: u64,
    device: Vec<u8>,
    previous: Vec<u8>,
}

impl SnapshotSink for Changes {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        if name.as_str() == "device" {
            std::mem::swap(&mut self.device, &mut self.previous);
            self.device.resize(usize::try_from(source.bytes())?, 0);
            source.read_at(0, &mut self.device)?;
        }
        self.buffer.resize(4_096, 0);
        for at in changed.unwrap_or_default().iter().flat_map(|range| range.clone().step_by(4_096)) {
            source.read_at(at, &mut self.buffer)?;
            self.pages += 1;
        }
        Ok(())
    }
}

fn quantile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() * percent / 100]
}

/// Takes the snapshots and prints their timings. Returns the median number of changed bytes in the device state.
fn measure(what: &str, vm: &mut dyn Vm) -> f64 {
    let (mut sink, mut all, mut devices) = (Changes::default(), Vec::new(), Vec::new());
    for _ in 0..SNAPSHOTS {
        let started = Instant::now();
        let timings = vm.snapshot(SnapshotScope::Changes, &mut sink).unwrap();
        vm.committed();
        all.push((timings, started.elapsed().as_secs_f64() * 1e3, std::mem::take(&mut sink.pages)));
        if all.len() % 10 == 0 {
            devices
                .push(sink.device.iter().zip(&sink.previous).filter(|(new, old)| new != old).count() as f64);
        }
        std::thread::sleep(INTERVAL.saturating_sub(started.elapsed()).max(INTERVAL / 2));
    }
    for percent in [10, 50] {
        let part =
            |of: fn(&(SnapshotTimings, f64, u64)) -> f64| quantile(all.iter().map(of).collect(), percent);
        println!(
            "{what}, p{percent}: {:.0} pages, total {:.2} ms, pause {:.2}, before {:.2}, stop {:.2}, memory {:.2}, \
             freeze {:.2}, device {:.2}, resume {:.2}, after {:.2}",
            part(|it| it.2 as f64),
            part(|it| it.1),
            part(|it| it.0.pause_ms),
            part(|it| it.0.before_ms),
            part(|it| it.0.stop_ms),
            part(|it| it.0.memory_ms),
            part(|it| it.0.freeze_ms),
            part(|it| it.0.device_ms),
            part(|it| it.0.resume_ms),
            part(|it| it.0.after_ms),
        );
    }
    let (median, most) = (quantile(devices.clone(), 50), quantile(devices, 99));
    println!("{what}: {median} of the device state's {} bytes change, at most {most}", sink.device.len());
    median
}

/// Continues to take snapshots until the clock is within its bound or a correction is overdue, and returns its offset.
fn offset_after_a_correction(clock: &mut ClockClient, vm: &mut dyn Vm) -> i64 {
    let started = Instant::now();
    let mut sink = Changes::default();
    loop {
        let offset_ms = clock.offset_ms(vm);
        if offset_ms.abs() < OFFSET_MS_MAX || started.elapsed() > CORRECTION_TIMEOUT {
            return offset_ms;
        }
        for _ in 0..20 {
            vm.snapshot(SnapshotScope::Changes, &mut sink).unwrap();
            vm.committed();
            std::thread::sleep(INTERVAL / 2);
        }
    }
}

#[test]
#[ignore = "takes 1,700 snapshots; make test-long runs it"]
fn long_a_hundred_snapshots_a_second() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = spec_with_disk("checkpoints", dir.path());
    spec.memory_bytes = 512 << 20;
    let mut vm = driver().start(&spec, &dir.path().join("run")).unwrap();
    wait_for_boot(&mut *vm);
    wait_for_agent(&mut *vm);
    let mut clock = ClockClient::new(TOLERANCE_MS);
    let mut phase = |what: &str, vm: &mut dyn Vm| {
        let changed_bytes = measure(what, vm);
        assert!(changed_bytes < 2_000.0, "{changed_bytes} bytes of the device state change");
        let offset_ms = offset_after_a_correction(&mut clock, vm);
        println!("{what}: the clock is off by {offset_ms} ms");
        assert!(offset_ms.abs() < OFFSET_MS_MAX);
        assert_eq!(vm.clock_warning(), None);
    };
    phase("idle", &mut *vm);
    set_load(&*vm, 5_000, 64);
    phase("writing memory", &mut *vm);
    set_load(&*vm, 0, 1);
    instants(&*vm, "?run=1").unwrap();
    phase("writing the disk", &mut *vm);
    assert_eq!(instants(&*vm, "").unwrap().errors, 0);

    // The changes add up to the memory of the paused guest, and to a disk of the same instant.
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    for number in 0..200 {
        vm.committed();
        match number {
            80 => drop(instants(&*vm, "?run=0").unwrap()),
            120 => drop(instants(&*vm, "?run=1").unwrap()),
            199 => vm.stay_after_snapshot(true).unwrap(),
            _ => std::thread::sleep(INTERVAL / 2),
        }
        vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
    }
    assert!(std::fs::read(format!("/proc/{}/fd/0", vm.pid())).unwrap() == regions.0["ram"]);
    let (in_memory, on_disk) =
        (number_in_memory(&regions.0["ram"]), number_on_disk(&regions.0["disk0"], dir.path()));
    assert!(in_memory > 0 && in_memory.abs_diff(on_disk) <= 1, "{in_memory} in memory, {on_disk} on disk");
}
