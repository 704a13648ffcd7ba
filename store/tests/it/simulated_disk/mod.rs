//! An in-memory disk that injects faults, and loses unsynced data in a power cut (see [`super::power_cut`]).

mod calls;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::power_cut::{Content, Names, Survival};

pub(crate) use super::power_cut::Random;

const ENOSPC: i32 = 28;

/// The fault to inject at the Nth call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The call fails. A write may be partly applied; for a sync, see [`super::power_cut`].
    Fail(i32),
    /// This call and every later modifying call fail.
    Dead(i32),
    /// The disk is full: from this call on, every call that needs space fails.
    Full,
    /// This call and all later ones fail, until [`Simulated::restart`] reveals what survived.
    PowerCut,
    /// The calling process dies and its locks are released. Other processes see what it had done so far.
    Kill,
    /// A reading call fails.
    FailToRead(i32),
    /// A reading call comes up short, as if the file ended there. Later calls see the entire file.
    ShortRead,
}

impl Fault {
    fn is_of_reads(self) -> bool {
        matches!(self, Self::FailToRead(_) | Self::ShortRead)
    }
}

/// The kind of a modifying call, as far as faults are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    /// Needs space.
    Grows,
    /// Needs no space.
    Other,
}

#[derive(Debug, Default)]
struct Machine {
    files: Vec<Content>,
    names: Names,
    /// The number of modifying calls so far.
    calls: u64,
    /// The number of reading calls so far.
    reads: u64,
    /// The space that the disk reports, which limits no write.
    free_bytes: Option<u64>,
    fault: Option<(u64, Fault)>,
    /// A triggered fault that persists.
    lasting: Option<Fault>,
    off: bool,
    /// The locked paths, each with its process.
    locked: BTreeMap<PathBuf, u32>,
    /// The killed processes, all of whose calls fail.
    killed: BTreeSet<u32>,
    boot: u64,
    random: Random,
}

/// One process's handle to the disk. Files opened before a restart are invalid.
#[derive(Debug, Clone, Default)]
pub(crate) struct Simulated(Arc<Mutex<Machine>>, u32);

fn killed<T>() -> io::Result<T> {
    Err(io::Error::other("the process is dead"))
}

fn no_power<T>() -> io::Result<T> {
    Err(io::Error::other("the power is off"))
}

impl Machine {
    fn kill(&mut self, process: u32) {
        self.killed.insert(process);
        self.locked.retain(|_, holder| *holder != process);
    }

    fn strike(&mut self, fault: Fault, call: Call, process: u32) -> io::Result<()> {
        match fault {
            Fault::Kill => {
                self.kill(process);
                killed()
            }
            Fault::Fail(code) => Err(io::Error::from_raw_os_error(code)),
            Fault::Dead(code) => {
                self.lasting = Some(fault);
                Err(io::Error::from_raw_os_error(code))
            }
            Fault::Full => {
                self.lasting = Some(fault);
                if call == Call::Grows { Err(io::Error::from_raw_os_error(ENOSPC)) } else { Ok(()) }
            }
            Fault::PowerCut => {
                self.off = true;
                no_power()
            }
            Fault::FailToRead(_) | Fault::ShortRead => Ok(()),
        }
    }
}

impl Simulated {
    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.0.lock()
    }

    /// Counts a modifying call, and fails it if the fault is due.
    fn call(&self, call: Call) -> (MutexGuard<'_, Machine>, io::Result<()>) {
        let mut machine = self.machine();
        if machine.off {
            return (machine, no_power());
        }
        if machine.killed.contains(&self.1) {
            return (machine, killed());
        }
        machine.calls += 1;
        let outcome = match (machine.lasting, machine.fault) {
            (Some(fault), _) => machine.strike(fault, call, self.1),
            (None, Some((at, fault))) if at == machine.calls && !fault.is_of_reads() => {
                machine.fault = None;
                machine.strike(fault, call, self.1)
            }
            _ => Ok(()),
        };
        (machine, outcome)
    }

    fn change(&self, call: Call) -> io::Result<MutexGuard<'_, Machine>> {
        let (machine, outcome) = self.call(call);
        outcome.map(|()| machine)
    }

    fn look(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let machine = self.machine();
        if machine.off {
            no_power()
        } else if machine.killed.contains(&self.1) {
            killed()
        } else {
            Ok(machine)
        }
    }

    /// Counts a reading call, and fails it if the fault is due.
    fn read(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let mut machine = self.look()?;
        machine.reads += 1;
        match machine.fault {
            Some((at, fault)) if at == machine.reads && fault.is_of_reads() => {
                machine.fault = None;
                match fault {
                    Fault::FailToRead(code) => Err(io::Error::from_raw_os_error(code)),
                    _ => Err(io::ErrorKind::UnexpectedEof.into()),
                }
            }
            _ => Ok(machine),
        }
    }

    #[allow(dead_code, reason = "only the log's tests use it")]
    pub(crate) fn report_free(&self, bytes: u64) {
        self.machine().free_bytes = Some(bytes);
    }

    /// The number of reading calls so far.
    pub(crate) fn reads(&self) -> u64 {
        self.machine().reads
    }

    /// A handle to the same disk for another process.
    pub(crate) fn process(&self, number: u32) -> Self {
        Self(self.0.clone(), number)
    }

    /// Kills this process now.
    pub(crate) fn kill(&self) {
        self.machine().kill(self.1);
    }

    /// Whether this process was killed.
    pub(crate) fn is_killed(&self) -> bool {
        self.machine().killed.contains(&self.1)
    }

    /// Arms a fault for the Nth call from now, counting modifying or reading calls depending on the fault. The seed
    /// decides the partial effect of a failed call.
    pub(crate) fn arm(&self, nth: u64, fault: Fault, seed: u64) {
        let mut machine = self.machine();
        let so_far = if fault.is_of_reads() { machine.reads } else { machine.calls };
        machine.fault = Some((so_far + nth, fault));
        machine.lasting = None;
        machine.random = Random::new(seed);
    }

    /// Ends the fault, as if the disk had been repaired or space had been freed.
    pub(crate) fn disarm(&self) {
        let mut machine = self.machine();
        machine.fault = None;
        machine.lasting = None;
    }

    /// Whether the armed fault has been triggered.
    pub(crate) fn struck(&self) -> bool {
        self.machine().fault.is_none()
    }

    /// Cuts the power now.
    pub(crate) fn cut(&self) {
        self.machine().off = true;
    }

    /// Whether the power is off.
    pub(crate) fn is_off(&self) -> bool {
        self.machine().off
    }

    /// Restarts the machine after a power cut. Synced data survives, and the seed decides about the rest.
    pub(crate) fn restart(&self, seed: u64) {
        let mut random = Random::new(seed);
        let mut machine = self.machine();
        let machine = &mut *machine;
        let moments = machine.files.iter().map(Content::moments).chain([machine.names.moments()]);
        let moments = moments.filter(|moments| !moments.is_empty());
        let moments = moments.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).unwrap_or(0..0);
        let survival = Survival::choose(&mut random, moments);
        machine.names.cut(survival, &mut random);
        machine.files.iter_mut().for_each(|content| content.cut(survival, &mut random));
        machine.off = false;
        machine.fault = None;
        machine.lasting = None;
        machine.locked.clear();
        machine.killed.clear();
        machine.boot += 1;
    }

    /// The paths of all files, for checking leftovers.
    pub(crate) fn list_all(&self) -> Vec<PathBuf> {
        let machine = self.machine();
        let files = machine.names.now.iter().filter(|(_, entry)| entry.is_some());
        files.map(|(path, _)| path.clone()).collect()
    }

    /// Corrupts a file on the disk.
    pub(crate) fn damage(&self, path: &Path, damage: impl Fn(&mut Vec<u8>)) {
        let mut machine = self.machine();
        let inode = machine.names.now.get(path).copied().flatten().unwrap();
        machine.files[inode].damage(damage);
    }
}
