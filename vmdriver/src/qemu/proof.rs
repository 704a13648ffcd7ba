//! Shows that this host's QEMU can restore a snapshot, by loading its device state into a machine that never runs.
//!
//! The machine has no network and a disk without content, and its memory is a sparse file. QEMU compares some state
//! with the memory, such as the APIC's option ROM and the rings of virtio queues, so it may reject a good state beside
//! blank memory. The pages that it has read are then filled from the snapshot, and the load is repeated.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use sustain_base::error_chain;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::{FileSource, RegionSource};

use super::boot_files::BootFile;
use super::chassis::Chassis;
use super::command_line::{Blueprint, Origin};
use super::device_header::MachineDescription;
use super::device_state;
use super::launch::Launched;
use super::plan::{Plan, Qemu, Settings};
use super::prepared::{choose_machine, fit_to, incompatible, load_failure, refusal};
use super::probe::host::find_qemu;
use super::target::create_ram;
use crate::driver::{BlockRegion, Installation, Proof, REGION_DEVICE, REGION_DISK, REGION_RAM, SavedRegions};
use crate::error::StartError;
use crate::firewall::Policy;
use crate::guest::ClockHistory;
use crate::limits::{DEVICE_BYTES_MAX, DEVICE_HEADER_BYTES_MAX, PROOF_ATTEMPTS_MAX};
use crate::spec::MachineSpec;
use crate::sys::memory_file;

/// See [`VmDriver::prove`](crate::VmDriver::prove).
pub(super) fn prove(
    settings: &Settings,
    spec: &MachineSpec,
    run_dir: &Path,
    regions: &SavedRegions<'_>,
    earlier: Option<&Proof>,
) -> Proof {
    let mut installation = Installation::default();
    let (saved, start) = match read_header(regions) {
        Ok(header) => header,
        Err(error) => {
            let outcome = Err(error_chain(&error));
            return Proof { outcome, resumes: false, subject: String::new(), installation };
        }
    };
    let program = find_qemu(spec).ok();
    let subject = format!("{:?}", (without_passing_state(&saved), &program, spec.accel));
    if let Some(earlier) = earlier.filter(|it| it.subject == subject && it.installation.is_current()) {
        return earlier.clone();
    }
    if let Some(program) = &program {
        installation.add(program);
    }
    let mut trial = Trial { settings, spec: isolated(spec), run_dir, regions, saved: &saved, installation };
    let mut resumes = !saved.is_off;
    let mut outcome = trial.run(resumes.then_some(start));
    if outcome.is_err() && saved.is_memory_optional {
        resumes = false;
        outcome = trial.run(None);
    }
    Proof {
        outcome: outcome.map_err(|error| error_chain(&error)),
        resumes,
        subject,
        installation: trial.installation,
    }
}

/// The description without those parts that change while the same machine runs.
fn without_passing_state(saved: &MachineDescription) -> MachineDescription {
    MachineDescription {
        clock: ClockHistory::default(),
        has_panicked: false,
        may_be_frozen: false,
        ..saved.clone()
    }
}

/// The spec without any connection to the host or its networks.
fn isolated(spec: &MachineSpec) -> MachineSpec {
    let mut spec = spec.clone();
    spec.outbound = false;
    spec.forwards.clear();
    spec.lan_interface = None;
    spec.gateway = None;
    spec.hold = None;
    spec
}

fn unreadable(what: &'static str) -> impl Fn(io::Error) -> StartError {
    move |error| StartError::DeviceHeader { reason: format!("region {what}: {error}") }
}

fn open(regions: &SavedRegions<'_>, name: &'static str) -> Result<Option<BlockRegion>, StartError> {
    Ok(regions(name).map_err(unreadable(name))?.map(BlockRegion))
}

fn require(regions: &SavedRegions<'_>, name: &'static str) -> Result<BlockRegion, StartError> {
    open(regions, name)?.ok_or(StartError::RegionMissing { name })
}

/// Returns the saved machine, and the offset of QEMU's stream in the device region.
fn read_header(regions: &SavedRegions<'_>) -> Result<(MachineDescription, u64), StartError> {
    let device = require(regions, REGION_DEVICE)?;
    let mut head = vec![0; device.bytes().min(DEVICE_HEADER_BYTES_MAX as u64) as usize];
    device.read_at(0, &mut head).map_err(unreadable(REGION_DEVICE))?;
    MachineDescription::from_header(&head)
        .map_err(|error| StartError::DeviceHeader { reason: error.to_string() })
}

/// Copies one chunk of a region to the same place in a file.
fn copy_chunk(region: &BlockRegion, offset: u64, file: &File) -> io::Result<()> {
    let mut buffer = vec![0; region.bytes().saturating_sub(offset).min(CHUNK_BYTES as u64) as usize];
    region.read_at(offset, &mut buffer)?;
    file.write_all_at(&buffer, offset)
}

fn copy(region: &BlockRegion, bytes_max: u64, file: &File) -> io::Result<()> {
    if region.bytes() > bytes_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    (0..region.bytes()).step_by(CHUNK_BYTES).try_for_each(|offset| copy_chunk(region, offset, file))
}

/// The machine of one proof.
struct Trial<'a> {
    settings: &'a Settings,
    spec: MachineSpec,
    run_dir: &'a Path,
    regions: &'a SavedRegions<'a>,
    saved: &'a MachineDescription,
    installation: Installation,
}

impl Trial<'_> {
    /// Loads the state at offset `start`, or without one builds the machine for a boot. Returns QEMU's name.
    fn run(&mut self, start: Option<u64>) -> Result<String, StartError> {
        let chassis = self.chassis()?;
        let plan = self.plan(&chassis, start.is_some())?;
        let bytes = self.saved.memory_bytes;
        let failed = |source| StartError::MemoryFile { what: "guest memory", bytes, source };
        let memory = create_ram(bytes).map_err(failed)?;
        let Some(start) = start else { return self.launch(&plan, &chassis, memory, None) };
        let state = memory_file::create("sustain-device").map_err(failed)?;
        copy(&require(self.regions, REGION_DEVICE)?, DEVICE_BYTES_MAX, &state)
            .map_err(unreadable(REGION_DEVICE))?;
        let mut filled = BTreeSet::new();
        let mut attempts = 0;
        loop {
            let outcome =
                self.launch(&plan, &chassis, memory.try_clone().map_err(failed)?, Some((&state, start)));
            attempts += 1;
            let may_repeat = matches!(outcome, Err(StartError::Load { .. })) && attempts < PROOF_ATTEMPTS_MAX;
            if !may_repeat || !self.fill_touched(&memory, &mut filled)? {
                return outcome;
            }
        }
    }

    /// Places the boot files. The initramfs and the ISO can be large, and QEMU does not look into them.
    fn chassis(&self) -> Result<Chassis, StartError> {
        let mut chassis = Chassis::empty(self.settings, self.run_dir)?;
        for file in BootFile::ALL.into_iter().filter(|file| *file != BootFile::Initramfs) {
            let Some(region) = open(self.regions, file.name())? else { continue };
            let created = chassis.restored_files().and_then(|files| files.create(file));
            let placed = match file {
                BootFile::Iso => created.and_then(|iso| iso.set_len(region.bytes())),
                _ => created.and_then(|created| copy(&region, file.bytes_max(), &created)),
            };
            placed.map_err(|source| StartError::BootFiles { path: self.run_dir.to_owned(), source })?;
        }
        Ok(chassis)
    }

    fn plan(&self, chassis: &Chassis, resumes: bool) -> Result<Plan, StartError> {
        let (qemu, spec, accel) = match choose_machine(self.saved, &self.spec, self.settings) {
            // A guest that boots can do without the accelerator that it had.
            Err(StartError::Check(_)) if !resumes => {
                let qemu = Qemu::find(&self.spec, self.settings)?;
                let accel = qemu.choose_accel(self.spec.accel)?;
                (qemu, self.saved.applied_to(&self.spec), accel)
            }
            chosen => chosen?,
        };
        let has_disk = open(self.regions, REGION_DISK)?.is_some();
        let blueprint =
            Blueprint { has_disk, is_proof: true, ..chassis.blueprint(spec, accel, self.saved.has_drive) };
        if resumes {
            self.saved.check_spec(&blueprint.description()).map_err(incompatible)?;
        }
        Ok(Plan::new(qemu, blueprint, Policy::of(&self.spec), &chassis.run_dir)?)
    }

    /// Starts QEMU, loads the state if there is one, and kills QEMU again. Returns its name.
    fn launch(
        &mut self,
        plan: &Plan,
        chassis: &Chassis,
        memory: File,
        state: Option<(&File, u64)>,
    ) -> Result<String, StartError> {
        let origin = if state.is_some() { Origin::Incoming } else { Origin::Boot };
        let launched = Launched::start(plan, origin, memory, chassis)?;
        let (mut machine, ..) = launched.connect(plan, chassis).map_err(|error| refusal(plan, error))?;
        self.note_mapped_files(machine.process.pid());
        if let Some((file, start)) = state {
            fit_to(self.saved, &mut machine, plan)?;
            device_state::load(&mut machine.qmp, file, start)
                .map_err(|failure| load_failure(&machine, failure))?;
        }
        let (major, minor, micro) = machine.qmp.version();
        Ok(format!("QEMU {major}.{minor}.{micro}"))
    }

    /// Adds the program and the libraries of a process to the installation. The configured path may be a script.
    fn note_mapped_files(&mut self, pid: u32) {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
        for line in maps.lines().filter(|line| line.contains(" r-xp ")) {
            if let Some(at) = line.find('/') {
                self.installation.add(Path::new(&line[at..]));
            }
        }
    }

    /// Fills the chunks of which QEMU has touched a page, unless they are in `filled`. Returns whether there were any.
    fn fill_touched(&self, memory: &File, filled: &mut BTreeSet<u64>) -> Result<bool, StartError> {
        let region = require(self.regions, REGION_RAM)?;
        let failed = unreadable(REGION_RAM);
        let touched = memory.try_clone().and_then(FileSource::from_file).and_then(|file| file.data_ranges());
        let before = filled.len();
        for range in touched.map_err(&failed)? {
            let first = range.start - range.start % CHUNK_BYTES as u64;
            for offset in (first..range.end).step_by(CHUNK_BYTES) {
                if filled.insert(offset) {
                    copy_chunk(&region, offset, memory).map_err(&failed)?;
                }
            }
        }
        Ok(filled.len() > before)
    }
}
