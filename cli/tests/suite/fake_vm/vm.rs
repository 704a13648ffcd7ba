//! A VM driver without QEMU, whose operations take seeded times.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{MemfdFlags, memfd_create};
use sustain_proto::{Region, RegionName};
use sustain_store::{FileSource, RegionSource, RestoreTarget};
use sustain_vmdriver::disk::{BlockRegion, BlockSource};
use sustain_vmdriver::{
    Accel, CheckError, CheckReport, ControlError, ExitReport, GuestAgent, GuestError, Hardware, Installation,
    KernelState, MachineSpec, PortForward, Power, PreparedVm, Proof, REGION_DEVICE, REGION_DISK, REGION_RAM,
    RestoreMode, SavedRegions, SnapshotError, SnapshotScope, SnapshotSink, SnapshotTimings, StartError,
    StopError, Vm, VmDriver, VmState, WriteSource, Writes, requested_hardware,
};

use super::guest::{DISK_BYTES, Guest, MEMORY_BYTES, PAGE_BYTES, Pages, Port, Run, State};
use super::host::{Host, TINY_BYTES};
use super::stream::{Frozen, Stream};

pub(crate) const GUEST_PORT: u16 = 80;

const OFF: u8 = 0;
const ON: u8 = 1;
const CUT: u8 = 2;

/// The contents of the device region.
#[derive(Debug, Clone, Copy)]
struct Device {
    /// [`OFF`], [`ON`] or [`CUT`].
    power: u8,
    is_memory_optional: bool,
    /// The memory that the spec has asked for. The guest's real memory always has the same size.
    memory_bytes: u64,
}

impl Device {
    fn read(region: &dyn RegionSource) -> io::Result<Self> {
        let mut bytes = [0; 10];
        region.read_at(0, &mut bytes)?;
        let memory_bytes = u64::from_le_bytes(bytes[2..].try_into().unwrap());
        Ok(Self { power: bytes[0], is_memory_optional: bytes[1] == 1, memory_bytes })
    }

    fn to_page(self) -> Pages {
        let mut bytes = vec![self.power, self.is_memory_optional.into()];
        bytes.extend(self.memory_bytes.to_le_bytes());
        bytes.resize(PAGE_BYTES, 0);
        Pages::new(bytes)
    }
}

/// Most operations take a few milliseconds, and one in twenty takes long enough for other events to overtake it.
fn delay(random: &mut StdRng) {
    let most_ms = if random.random_ratio(1, 20) { 400 } else { 10 };
    std::thread::sleep(Duration::from_millis(random.random_range(0..most_ms)));
}

fn memory_file() -> File {
    memfd_create("region", MemfdFlags::CLOEXEC).unwrap().into()
}

pub(super) struct FakeDriver {
    pub(super) random: Mutex<StdRng>,
    pub(super) host: Host,
}

impl FakeDriver {
    fn random(&self) -> StdRng {
        StdRng::from_rng(&mut *self.random.lock())
    }
}

impl VmDriver for FakeDriver {
    fn check(&self, spec: &MachineSpec) -> Result<CheckReport, CheckError> {
        self.host.check_memory(spec, spec.memory_bytes)?;
        Ok(CheckReport {
            qemu: "fake".into(),
            qemu_version: "a fake".to_owned(),
            accel: Accel::Kvm,
            memory_available_bytes: u64::MAX,
            tracking: None,
            boot_problem: None,
        })
    }

    fn start(&self, spec: &MachineSpec, _: &Path) -> Result<Box<dyn Vm>, StartError> {
        let (memory, disk) = (vec![0; MEMORY_BYTES], vec![0; DISK_BYTES]);
        let mut vm = FakeVm::new(memory, disk, spec.clone(), self.host.clone(), self.random());
        vm.power_on(spec)?;
        Ok(Box::new(vm))
    }

    fn regions(&self) -> &'static [&'static str] {
        &[REGION_DEVICE]
    }

    fn prepare(
        &self,
        spec: &MachineSpec,
        _: &Path,
        mode: RestoreMode,
    ) -> Result<Box<dyn PreparedVm>, StartError> {
        Ok(Box::new(Restore::new(mode, spec.clone(), self.host.clone(), self.random())))
    }

    fn check_memory(&self, spec: &MachineSpec, memory_bytes: u64, _: u64) -> Result<(), StartError> {
        Ok(self.host.check_memory(spec, memory_bytes)?)
    }

    fn prove(
        &self,
        _: &MachineSpec,
        _: &Path,
        regions: &SavedRegions<'_>,
        _: Option<&Proof>,
    ) -> Option<Proof> {
        delay(&mut self.random());
        let mut installation = Installation::default();
        installation.add(&self.host.0);
        let device = regions(REGION_DEVICE).and_then(|region| Device::read(&BlockRegion(region.unwrap())));
        let (outcome, resumes) = match (device, self.host.check_cpu()) {
            (Err(error), _) => (Err(error.to_string()), false),
            (Ok(device), Ok(())) => (Ok(()), device.power == ON),
            (Ok(device), Err(_)) if device.power != ON || device.is_memory_optional => (Ok(()), false),
            (Ok(_), Err(error)) => (Err(error.to_string()), true),
        };
        Some(Proof {
            outcome: outcome.map(|()| "the fake".to_owned()),
            resumes,
            subject: String::new(),
            installation,
        })
    }

    fn create_memory(&self, bytes: u64) -> Result<File, StartError> {
        let file = memory_file();
        file.set_len(bytes).unwrap();
        Ok(file)
    }
}

struct Restore {
    spec: MachineSpec,
    host: Host,
    may_boot: bool,
    mode: RestoreMode,
    files: Mutex<BTreeMap<String, File>>,
    loaded_memory: Option<File>,
    disk: Option<BlockRegion>,
    random: StdRng,
}

impl Restore {
    fn new(mode: RestoreMode, spec: MachineSpec, host: Host, mut random: StdRng) -> Self {
        // QEMU takes about this long to start.
        std::thread::sleep(Duration::from_millis(random.random_range(0..400)));
        Self {
            spec,
            host,
            may_boot: false,
            mode,
            files: Mutex::default(),
            loaded_memory: None,
            disk: None,
            random,
        }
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

    fn allow_boot(&mut self) {
        self.may_boot = true;
    }

    fn resume(mut self: Box<Self>) -> Result<Box<dyn Vm>, StartError> {
        delay(&mut self.random);
        let files = self.files.into_inner();
        let mut memory = vec![0; MEMORY_BYTES];
        let saved_memory = self.loaded_memory.as_ref().or(files.get(REGION_RAM));
        if let Some(file) = saved_memory {
            file.read_exact_at(&mut memory, 0).unwrap();
        }
        let mut device =
            Device::read(&FileSource::from_file(files[REGION_DEVICE].try_clone().unwrap()).unwrap()).unwrap();
        let mut disk = vec![0; DISK_BYTES];
        self.disk.unwrap().read_at(0, &mut disk).map_err(|source| StartError::Spawn { source })?;
        let mut resumes = device.power == ON && self.mode == RestoreMode::AsSaved;
        if resumes {
            self.host.check_memory(&self.spec, device.memory_bytes)?;
            match self.host.check_cpu() {
                Err(_) if self.may_boot && device.is_memory_optional => {
                    (device.power, resumes) = (CUT, false)
                }
                checked => checked?,
            }
        }
        self.spec.memory_bytes = device.memory_bytes;
        let mut vm = FakeVm::new(memory, disk, self.spec, self.host, self.random);
        vm.awaits_boot = device.power == CUT;
        vm.is_memory_stored = saved_memory.is_some();
        if resumes {
            vm.is_memory_optional = device.is_memory_optional;
            vm.guest.state.lock().verify();
            vm.begin_running();
        }
        Ok(Box::new(vm))
    }
}

struct FakeVm {
    guest: Arc<Guest>,
    port: Option<Port>,
    forwards: Vec<PortForward>,
    stays_paused: bool,
    /// The spec with the memory that it has.
    spec: MachineSpec,
    host: Host,
    awaits_boot: bool,
    is_memory_optional: bool,
    /// Whether the last committed snapshot has the memory, and whether the last one that was taken has it.
    is_memory_stored: bool,
    is_memory_offered: bool,
    /// The pages of the memory and of the disk that only uncommitted snapshots contain.
    uncommitted: [BTreeSet<usize>; 2],
    /// Set if the last sink has taken the disk's writes. It says whether a snapshot has stored that state.
    is_frozen_stored: Option<Arc<AtomicBool>>,
    /// The stream that the last snapshot has begun, and whether that snapshot is committed.
    stream: Arc<Stream>,
    is_stream_followed: bool,
    random: StdRng,
}

impl FakeVm {
    /// A VM that is powered off.
    fn new(memory: Vec<u8>, disk: Vec<u8>, spec: MachineSpec, host: Host, mut random: StdRng) -> Self {
        let state = State {
            memory: Pages::new(memory),
            disk: Pages::new(disk),
            run: Run::Off,
            is_hung: false,
            is_damaged: false,
            blocked: String::new(),
            hold: spec.hold.clone(),
            stream: Arc::default(),
            random: StdRng::from_rng(&mut random),
        };
        let guest = Arc::new(Guest { state: Mutex::new(state), resumed: Condvar::new() });
        Self {
            guest,
            port: None,
            forwards: Vec::new(),
            stays_paused: false,
            spec,
            host,
            awaits_boot: false,
            is_memory_optional: false,
            is_memory_stored: false,
            is_memory_offered: false,
            uncommitted: Default::default(),
            is_frozen_stored: None,
            stream: Arc::default(),
            is_stream_followed: false,
            random,
        }
    }

    fn is_tiny(&self) -> bool {
        self.spec.memory_bytes <= TINY_BYTES
    }

    fn begin_running(&mut self) {
        self.guest.state.lock().is_hung = self.is_tiny();
        self.enter(Run::Running);
    }

    fn run(&self) -> Run {
        self.guest.state.lock().run
    }

    fn capture(
        &mut self,
        power: u8,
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
        if self.is_frozen_stored.take().is_some_and(|is_stored| is_stored.load(Ordering::SeqCst)) {
            self.uncommitted[1].clear();
        }
        let writes = self.stream.0.lock().take();
        let offers_writes = self.is_stream_followed && scope == SnapshotScope::Changes && sink.takes_writes();
        let mut writes = if offers_writes { writes } else { None };
        self.is_stream_followed = false;
        self.stream = Arc::new(Stream(Mutex::new((!self.is_memory_offered).then(Writes::default))));
        state.stream = self.stream.clone();
        self.uncommitted[0].append(&mut state.memory.dirty);
        self.uncommitted[1].append(&mut state.disk.dirty);
        let is_memory_optional = self.is_memory_optional;
        let device = Device { power, is_memory_optional, memory_bytes: self.spec.memory_bytes }.to_page();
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
            if let Some(writes) = writes.take_if(|_| name == REGION_DISK) {
                let is_stored = self.is_frozen_stored.insert(Arc::default()).clone();
                let frozen = Box::new(Frozen { source: pages, changed: ranges, is_stored });
                sink.writes(&region, &writes, frozen)
                    .map_err(|source| SnapshotError::Sink { region, source })?;
                continue;
            }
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

    fn write_source(&self) -> Option<Arc<dyn WriteSource>> {
        Some(self.stream.clone())
    }

    fn unsent_memory_bytes(&mut self, _: u64) -> Option<u64> {
        self.is_memory_stored.then_some(0)
    }

    fn awaits_boot(&self) -> bool {
        self.awaits_boot
    }

    fn is_memory_optional(&self) -> bool {
        self.is_memory_optional
    }

    fn set_memory_optional(&mut self, is_optional: bool) {
        self.is_memory_optional = is_optional;
    }

    fn hardware(&self) -> Option<Hardware> {
        Some(requested_hardware(&self.spec))
    }

    fn kernel_state(&self) -> KernelState {
        KernelState { is_silent: self.is_tiny() && self.power() == Power::On, ..KernelState::default() }
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.stays_paused = stay;
        if !stay && self.run() == Run::Paused {
            self.enter(Run::Running);
        }
        Ok(())
    }

    fn committed(&mut self) {
        self.uncommitted[0].clear();
        if self.is_frozen_stored.is_none() {
            self.uncommitted[1].clear();
        }
        self.is_stream_followed = true;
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

    fn power_on(&mut self, spec: &MachineSpec) -> Result<(), StartError> {
        if self.run() == Run::Off {
            self.host.check_memory(spec, spec.memory_bytes)?;
            delay(&mut self.random);
            self.spec = spec.clone();
            self.awaits_boot = false;
            self.guest.state.lock().boot();
            self.begin_running();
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
