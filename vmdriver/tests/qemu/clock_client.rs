//! Observes a guest's clock as a client does, over HTTP.

use std::error::Error;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant, UNIX_EPOCH};

use sustain_proto::RegionName;
use sustain_store::RegionSource;
use sustain_vmdriver::{SnapshotScope, SnapshotSink, Vm, VmState};

use crate::support::get;

pub(crate) const TOLERANCE_MS: i64 = 250;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn host_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// A client of port 8080.
pub(crate) struct ClockClient {
    base_ms: i64,
    backward_ms_max: i64,
}

impl ClockClient {
    /// Fails the test if the clock is stepped back by more than this, plus 2 ms of measurement error.
    pub(crate) fn new(backward_ms_max: i64) -> Self {
        Self { base_ms: 0, backward_ms_max: backward_ms_max + 2 }
    }

    /// Guest time minus host time, to within 25 ms.
    pub(crate) fn offset_ms(&mut self, vm: &mut dyn Vm) -> i64 {
        let address: SocketAddr = vm.forwards().iter().find(|port| port.guest_port == 8080).unwrap().host;
        wait_for(vm, "a prompt answer", |_| {
            let sent_ms = host_ms();
            let answer: serde_json::Value = serde_json::from_str(&get(address, "/clock", TIMEOUT)?).unwrap();
            let took_ms = host_ms() - sent_ms;
            let [wall_ms, base_ms] = ["wall_ms", "base_ms"].map(|key| answer[key].as_i64().unwrap());
            assert!(
                base_ms + self.backward_ms_max >= self.base_ms,
                "the clock was set back by {} ms",
                self.base_ms - base_ms
            );
            self.base_ms = base_ms;
            (took_ms <= 50).then_some(wall_ms - sent_ms - took_ms / 2)
        })
    }

    pub(crate) fn wait_for_correction(&mut self, vm: &mut dyn Vm, cause: &str) {
        let started = Instant::now();
        let what = format!("a correct clock after {cause}");
        let offset_ms =
            wait_for(vm, &what, |vm| Some(self.offset_ms(vm)).filter(|ms| ms.abs() <= TOLERANCE_MS));
        println!("{what}: {offset_ms:+} ms, reached in {} ms", started.elapsed().as_millis());
    }
}

/// Polls the VM, as a node does, until there is a result.
pub(crate) fn wait_for<T>(
    vm: &mut dyn Vm,
    what: &str,
    mut result: impl FnMut(&mut dyn Vm) -> Option<T>,
) -> T {
    let started = Instant::now();
    loop {
        assert_eq!(vm.state(), VmState::Running);
        if let Some(result) = result(vm) {
            return result;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}; {:?}", vm.clock_warning());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Takes a snapshot and extends its pause.
pub(crate) fn pause(vm: &mut dyn Vm, extension: Duration) {
    vm.stay_after_snapshot(true).unwrap();
    vm.snapshot(SnapshotScope::Changes, &mut Discard).unwrap();
    vm.committed();
    std::thread::sleep(extension);
    vm.stay_after_snapshot(false).unwrap();
}

struct Discard;

impl SnapshotSink for Discard {
    fn region(
        &mut self,
        _: &RegionName,
        _: &dyn RegionSource,
        _: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(())
    }
}
