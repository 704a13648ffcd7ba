//! A VM driver without QEMU, whose operations take seeded times.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::fs::{MemfdFlags, memfd_create};
use sustain_proto::{Region, RegionName};
use sustain_store::{RegionSource, RestoreTarget};
use sustain_vmdriver::disk::{BlockRegion, BlockSource};
use sustain_vmdriver::{
    Accel, CheckError, CheckReport, ControlError, ExitReport, GuestAgent, GuestError, MachineSpec,
    PortForward, Power, PreparedVm, REGION_DEVICE, REGION_DISK, REGION_RAM, RestoreMode, SharedHold,
    SnapshotError, SnapshotScope, SnapshotSink, SnapshotTimings, StartError, StopError, Vm, VmDriver, VmSpec,
    VmState,
};

use super::guest::{DISK_BYTES, Guest, MEMORY_BYTES, PAGE_BYTES, Pages, Port, Run, State};

pub(crate) const GUEST_PORT: u16 = 80;

/// The first byte of the device region.
const OFF: u8 = 0;
const ON: u8 = 1;
const CUT: u8 = 2;

/// Most operations take a few milliseconds, and one in twenty takes long enough for other events to overtake it.
fn delay(random: &mut StdRng) {
    let most_ms = if random.random_ratio(1, 20) { 400 } else { 10 };
    std::thread::sleep(Duration::from_millis(random.random_range(0..most_ms)));
}

fn memory_file() -> File {
    memfd_create("region", MemfdFlags::CLOEXEC).unwrap().into()
}

pub(super) struct FakeDriver(pub(super) Mutex<StdRng>);

impl FakeDriver {
    fn random(&self) -> StdRng {
        StdRng::from_rng(&mut *self.0.lock())
    }
}

impl VmDriver for FakeDriver {
    fn check(&self, _: &VmSpec) -> Result<CheckReport, CheckError> {
        Ok(CheckReport {
            qemu: "fake".into(),
            qemu_version: "a fake".to_owned(),
            accel: Accel::Kvm,
            memory_available_bytes: u64::MAX,
            tracking: None,
            boot_problem: None,
        })
    }

    fn start(&self, spec: &VmSpec, run_dir: &Path) -> Result<Box<dyn Vm>, StartError> {
        self.start_machine(&spec.clone().into(), run_dir)
    }

    fn start_machine(&self, spec: &MachineSpec, _: &Path) -> Result<Box<dyn Vm>, StartError> {
        let vm = FakeVm::new(
            vec![0; MEMORY_BYTES],
            vec![0; DISK_BYTES],
            Run::Running,
            spec.hold.clone(),
            self.random(),
        );
        vm.guest.state.lock().boot();
        Ok(Box::new(vm))
    }

    fn regions(&self) -> &'static [&'static str] {
        &[REGION_DEVICE]
    }

    fn prepare(&self, _: &VmSpec, _: &Path) -> Result<Box<dyn PreparedVm>, StartError> {
        Ok(Box::new(Restore::new(RestoreMode::AsSaved, None, self.random())))
    }

    fn prepare_machine(
        &self,
        spec: &MachineSpec,
        _: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn PreparedVm>, StartError> {
        Ok(Box::new(Restore::new(mode, spec.hold.clone(), self.random())))
    }

    fn check_memory(&self, _: &MachineSpec, _: u64, _: u64) -> Result<(), StartError> {
        Ok(())
    }

    fn create_memory(&self, bytes: u64) -> Result<File, StartError> {
        let file = memory_file();
        file.set_len(bytes).unwrap();
        Ok(file)
    }
}

struct Restore {
    hold: Option<SharedHold>,
    mode: RestoreMode,
    files: Mutex<BTreeMap<String, File>>,
    loaded_memory: Option<File>,
    disk: Option<BlockRegion>,
    random: StdRng,
}

impl Restore {
    fn new(mode: RestoreMode, hold: Option<SharedHold>, mut random: StdRng) -> Self {
        // QEMU takes about this long to start.
        std::thread::sleep(Duration::from_millis(random.random_range(0..400)));
        Self { hold, mode, files: Mutex::default(), loaded_memory: None, disk: None, random }
    }
}

impl RestoreTarget for Restore {
    fn open(&self, region: &Region) -> io::Result<Option<File>> {
        let name = region.name.as_str();
        if name == REGION_DISK || (name == REGION_RAM && self.loaded_memory.is_some()) {
            return Ok(None);
        }
        self.files.lock().entry(name.to_owned()).or_insert_with(memory_file).try_clone().map(Some)
    }
}

impl PreparedVm for Restore {
    fn target(&self) -> &dyn RestoreTarget {
        self
    }

    fn set_disk(&mut self, source: Arc<dyn BlockSource>) {
        self.disk = Some(BlockRegion(source));
    }

    fn set_memory(&mut self, memory: File) -> Result<(), StartError> {
        self.loaded_memory = Some(memory);
        Ok(())
    }

    fn resume(mut self: Box<Self>) -> Result<Box<dyn Vm>, StartError> {
        delay(&mut self.random);
        let files = self.files.into_inner();
        let mut memory = vec![0; MEMORY_BYTES];
        let saved_memory = self.loaded_memory.as_ref().or(files.get(REGION_RAM));
        if let Some(file) = saved_memory {
            file.read_exact_at(&mut memory, 0).unwrap();
        }
        let mut device = [0];
        files[REGION_DEVICE].read_exact_at(&mut device, 0).unwrap();
        let mut disk = vec![0; DISK_BYTES];
        self.disk.unwrap().read_at(0, &mut disk).map_err(|source| StartError::Spawn { source })?;
        let run = if device == [ON] && self.mode == RestoreMode::AsSaved { Run::Running } else { Run::Off };
        let mut vm = FakeVm::new(memory, disk, run, self.hold, self.random);
        vm.device = device[0];
        vm.is_memory_stored = saved_memory.is_some();
        if run == Run::Running {
            vm.guest.state.lock().verify();
        }
        Ok(Box::new(vm))
    }
}

struct FakeVm {
    guest: Arc<Guest>,
    port: Option<Port>,
    forwards: Vec<PortForward>,
    stays_paused: bool,
    /// The device byte that it was restored with, until it boots.
    device: u8,
    /// Whether the last committed snapshot has the memory, and whether the last one that was taken has it.
    is_memory_stored: bool,
    is_memory_offered: bool,
    /// The pages of the memory and of the disk that only uncommitted snapshots contain.
    uncommitted: [BTreeSet<usize>; 2],
    random: StdRng,
}

impl FakeVm {
    fn new(memory: Vec<u8>, disk: Vec<u8>, run: Run, hold: Option<SharedHold>, mut random: StdRng) -> Self {
        let state = State {
            memory: Pages::new(memory),
            disk: Pages::new(disk),
            run,
            is_hung: false,
            is_damaged: false,
            hold,
            random: StdRng::from_rng(&mut random),
        };
        let guest = Arc::new(Guest { state: Mutex::new(state), resumed: Condvar::new() });
        let mut vm = Self {
            guest,
            port: None,
            forwards: Vec::new(),
            stays_paused: false,
            device: ON,
            is_memory_stored: false,
            is_memory_offered: false,
            uncommitted: Default::default(),
            random,
        };
        vm.enter(run);
        vm
    }

    fn run(&self) -> Run {
        self.guest.state.lock().run
    }

    fn capture(
        &mut self,
        device: u8,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        delay(&mut self.random);
        let mut state = self.guest.state.lock();
        if state.run == Run::Crashed {
            return Err(SnapshotError::Exited { doing: "taking a snapshot", report: Box::new(crash()) });
        }
        if self.stays_paused && state.run == Run::Running {
            state.run = Run::Paused;
        }
        self.uncommitted[0].append(&mut state.memory.dirty);
        self.uncommitted[1].append(&mut state.disk.dirty);
        let device = Pages::new(vec![device; PAGE_BYTES]);
        let regions = [
            (REGION_RAM, state.memory.clone(), &self.uncommitted[0]),
            (REGION_DISK, state.disk.clone(), &self.uncommitted[1]),
            (REGION_DEVICE, device, &BTreeSet::from([0])),
        ];
        drop(state);
        delay(&mut self.random);
        for (name, pages, changed) in regions {
            if name == REGION_RAM && !self.is_memory_offered {
                continue;
            }
            let is_stored = name != REGION_RAM || self.is_memory_stored;
            let region = RegionName::new(name).unwrap();
            let range = |page: &usize| (page * PAGE_BYTES) as u64..((page + 1) * PAGE_BYTES) as u64;
            let ranges: Vec<_> = changed.iter().map(range).collect();
            let ranges = (scope == SnapshotScope::Changes && is_stored).then_some(&ranges[..]);
            sink.region(&region, &pages, ranges).map_err(|source| SnapshotError::Sink { region, source })?;
        }
        Ok(SnapshotTimings::default())
    }

    fn enter(&mut self, run: Run) {
        self.guest.state.lock().run = run;
        self.guest.resumed.notify_all();
        if run == Run::Off {
            self.port = None;
            self.forwards.clear();
        } else if self.port.is_none() {
            let port = Port::open(self.guest.clone());
            self.forwards = vec![PortForward { host: port.address(), guest_port: GUEST_PORT }];
            self.port = Some(port);
        }
    }
}

fn crash() -> ExitReport {
    ExitReport { code: None, signal: Some(11), output_tail: String::new() }
}

impl Vm for FakeVm {
    fn pid(&self) -> u32 {
        if self.power() == Power::On { std::process::id() } else { 0 }
    }

    fn forwards(&self) -> &[PortForward] {
        &self.forwards
    }

    fn state(&mut self) -> VmState {
        match self.run() {
            Run::Running => VmState::Running,
            Run::Paused | Run::Off => VmState::Paused,
            Run::Crashed => VmState::Exited(crash()),
        }
    }

    fn snapshot(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.is_memory_offered = true;
        self.capture(if self.run() == Run::Off { OFF } else { ON }, scope, sink)
    }

    fn cut(
        &mut self,
        scope: SnapshotScope,
        memory_bytes: Option<u64>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        self.is_memory_offered = memory_bytes.is_some();
        self.capture(CUT, scope, sink)
    }

    fn unsent_memory_bytes(&mut self, _: u64) -> Option<u64> {
        self.is_memory_stored.then_some(0)
    }

    fn awaits_boot(&self) -> bool {
        self.device == CUT
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.stays_paused = stay;
        if !stay && self.run() == Run::Paused {
            self.enter(Run::Running);
        }
        Ok(())
    }

    fn committed(&mut self) {
        self.uncommitted = Default::default();
        self.is_memory_stored = self.is_memory_offered;
    }

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        Ok(self.guest.clone())
    }

    fn power(&self) -> Power {
        if self.run() == Run::Off { Power::Off } else { Power::On }
    }

    fn request_shutdown(&mut self) -> Result<(), ControlError> {
        self.power_off()
    }

    fn power_off(&mut self) -> Result<(), ControlError> {
        // Only the cluster's guarantees are tested, so even a forced stop writes the guest's cache back.
        let mut state = self.guest.state.lock();
        state.sync();
        state.run = Run::Off;
        drop(state);
        self.enter(Run::Off);
        Ok(())
    }

    fn power_on(&mut self, _: &MachineSpec) -> Result<(), StartError> {
        if self.run() == Run::Off {
            delay(&mut self.random);
            self.device = ON;
            self.guest.state.lock().boot();
            self.enter(Run::Running);
        }
        Ok(())
    }

    fn stop(self: Box<Self>) -> Result<(), StopError> {
        Ok(())
    }
}

impl Drop for FakeVm {
    fn drop(&mut self) {
        self.enter(Run::Off);
    }
}
