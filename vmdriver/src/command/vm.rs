//! A service of the command driver, running or being restored.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_store::RestoreTarget;

use super::agent::RunInGuest;
use super::job::{Call, Finished, Job};
use super::programs::{Programs, Verb};
use super::regions::{self, DirStamp, DirTarget, RegionFile};
use crate::driver::{GuestAgent, SnapshotScope, SnapshotSink, SnapshotTimings, Vm, VmState, milliseconds};
use crate::error::{GuestError, ProgramError, SnapshotError, StopError};
use crate::limits;
use crate::spec::PortForward;

/// A service run by its `start` program.
#[derive(Debug)]
pub(super) struct CommandVm {
    /// Declared before `programs`, so that the processes are killed before their directories are removed.
    job: Job,
    programs: Programs,
    /// The time of the last `alive` call, and the number of consecutive failures.
    asked: Instant,
    failures: u32,
    /// When the files of the last snapshot were listed.
    listed: Option<Instant>,
    /// Whether the service stays paused after its next snapshot.
    stay_paused: bool,
}

impl CommandVm {
    /// Starts the service and waits until it is alive.
    pub(super) fn start(programs: Programs, restored: bool) -> Result<Self, ProgramError> {
        let path = programs.settings.folder.join(Verb::Start.as_str());
        let mut call = programs.call(Verb::Start).ok_or(ProgramError::Missing { path })?;
        if restored {
            call = call.with("SUSTAIN_RESTORED", "1");
        }
        let job = call.start()?;
        let vm = Self { programs, job, asked: Instant::now(), failures: 0, listed: None, stay_paused: false };
        vm.wait_until_alive()?;
        tracing::info!(service = %vm.programs.service, pid = vm.job.pid(), restored, "service started");
        Ok(vm)
    }

    /// Runs `restore` on the files in the snapshot directory, and starts the service.
    pub(super) fn restore(programs: Programs) -> Result<Self, ProgramError> {
        let call = programs.call(Verb::Restore).ok_or(ProgramError::Incomplete)?;
        call.run(programs.settings.start_timeout)?;
        Self::start(programs, true)
    }

    /// Saves the state to the snapshot directory, leaves the service paused, and calls `then` with the number of files.
    /// After any failure the service runs again.
    pub(super) fn save_last(
        &mut self,
        then: impl FnOnce(usize) -> Result<(), ProgramError>,
    ) -> Result<(), ProgramError> {
        self.stay_paused = true;
        let saved = self.save(&mut SnapshotTimings::default(), &|| false).and_then(|files| then(files.len()));
        if saved.is_err() {
            self.stay_paused = false;
            self.job.resume().map_err(|source| ProgramError::Signal { source })?;
            self.programs.empty_snapshot_dir()?;
        }
        saved
    }

    /// Runs `snapshot`, and returns its files.
    fn save(
        &mut self,
        timings: &mut SnapshotTimings,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<RegionFile>, ProgramError> {
        if let Some(report) = self.job.exited() {
            return Err(ProgramError::Ended { report: Box::new(report) });
        }
        let files = match self.take(timings, is_cancelled) {
            Ok(files) => files,
            Err(error) => {
                // The program may have been killed while the service was paused.
                if let Err(error) = self.job.resume() {
                    tracing::error!(service = %self.programs.service, %error, "cannot resume the service");
                }
                self.programs.empty_snapshot_dir()?;
                return Err(error);
            }
        };
        if self.stay_paused {
            // The program may or may not have left the service paused.
            self.job.pause().map_err(|source| ProgramError::Signal { source })?;
        }
        self.listed = Some(Instant::now());
        Ok(files)
    }

    /// Builds a call that includes the service's process id.
    fn call(&self, verb: Verb) -> Option<Call> {
        self.programs.call(verb).map(|call| call.with("SUSTAIN_PID", self.job.pid().to_string()))
    }

    fn wait_until_alive(&self) -> Result<(), ProgramError> {
        let timeout = self.programs.settings.start_timeout;
        let deadline = Instant::now() + timeout;
        let Some(alive) = self.call(Verb::Alive) else { return Ok(()) };
        loop {
            let last = alive.run(limits::COMMAND_ALIVE_TIMEOUT);
            // Check this first: if the service has exited, `alive` may have reached another process on its port.
            if let Some(report) = self.job.wait(Duration::ZERO) {
                return Err(ProgramError::Ended { report: Box::new(report) });
            }
            match last {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= deadline => {
                    return Err(ProgramError::NotAlive { patience: timeout, last: error.to_string() });
                }
                Err(_) => self.job.wait(limits::COMMAND_ALIVE_RETRY),
            };
        }
    }

    /// Calls `alive` if it is due, and returns whether it has failed too many times in a row.
    fn is_hung(&mut self) -> bool {
        if self.stay_paused || self.asked.elapsed() < self.programs.settings.alive_interval {
            return false;
        }
        let Some(alive) = self.call(Verb::Alive) else { return false };
        let asked = alive.run(limits::COMMAND_ALIVE_TIMEOUT);
        self.failures = failures_after(self.failures, &asked);
        if let Err(error) = asked {
            let error = sustain_base::error_chain(&error);
            tracing::warn!(service = %self.programs.service, error, failures = self.failures, "`alive` failed");
        }
        self.asked = Instant::now();
        self.failures >= limits::COMMAND_ALIVE_FAILURES
    }

    fn take(
        &self,
        timings: &mut SnapshotTimings,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<RegionFile>, ProgramError> {
        let path = self.programs.settings.folder.join(Verb::Snapshot.as_str());
        let mut call = self.call(Verb::Snapshot).ok_or(ProgramError::Missing { path })?;
        if self.stay_paused {
            call = call.with("SUSTAIN_LAST", "1");
        }
        self.programs.ensure_snapshot_dir()?;
        let dir = self.programs.snapshot_dir()?;
        // New files must get a different timestamp from those of the last snapshot.
        if let Some(listed) = self.listed {
            std::thread::sleep(limits::FILE_TIME_GRAIN.saturating_sub(listed.elapsed()));
        }
        let before = DirStamp::of(dir)?;
        let started = Instant::now();
        let mut abort = || {
            let gone = |report| ProgramError::Gone { report: Box::new(report) };
            self.job.exited().map(gone).or_else(|| is_cancelled().then_some(ProgramError::Cancelled))
        };
        let finished = call.run_unless(self.programs.settings.snapshot_timeout, &mut abort)?;
        // Without the keywords, assume that the service was paused for the entire call.
        let paused = finished.paused.unwrap_or(started);
        let resumed = finished.resumed.unwrap_or_else(Instant::now);
        timings.pause_ms = milliseconds(resumed.saturating_duration_since(paused));
        timings.stop_ms = milliseconds(paused.saturating_duration_since(started));
        let files = regions::list(dir)?;
        if DirStamp::of(dir)? == before {
            return Err(ProgramError::Untouched { path: dir.to_owned() });
        }
        Ok(files)
    }
}

impl Vm for CommandVm {
    fn pid(&self) -> u32 {
        self.job.pid()
    }

    fn forwards(&self) -> &[PortForward] {
        &self.programs.forwards
    }

    fn state(&mut self) -> VmState {
        if let Some(report) = self.job.exited() {
            return VmState::Exited(report);
        }
        if self.is_hung() {
            let silent = self.programs.settings.alive_interval * self.failures;
            return VmState::Hung { silent };
        }
        VmState::Running
    }

    fn snapshot(
        &mut self,
        _scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        let mut timings = SnapshotTimings::default();
        let files = self.save(&mut timings, &|| sink.is_cancelled())?;
        let started = Instant::now();
        regions::pass(files, sink)?;
        timings.after_ms = milliseconds(started.elapsed());
        Ok(timings)
    }

    fn stay_after_snapshot(&mut self, stay: bool) -> Result<(), SnapshotError> {
        self.stay_paused = stay;
        if !stay {
            self.job.resume().map_err(|source| ProgramError::Signal { source })?;
        }
        Ok(())
    }

    // Every snapshot includes all data; the store finds changes by comparing chunks.
    fn committed(&mut self) {}

    fn guest_agent(&mut self) -> Result<Arc<dyn GuestAgent>, GuestError> {
        let call = self.call(Verb::RunInGuest).ok_or(GuestError::Unsupported)?;
        Ok(Arc::new(RunInGuest { call }))
    }

    fn stop(self: Box<Self>) -> Result<(), StopError> {
        let pid = self.job.pid();
        let failed = |source| StopError::Kill { pid, source };
        // A service that has been paused since its last snapshot needs no clean shutdown.
        let stop = self.call(Verb::Stop).filter(|_| !self.stay_paused);
        if let (Some(stop), None) = (stop, self.job.exited()) {
            match stop.run(limits::QUIT_TIMEOUT) {
                // Give the service time to exit.
                Ok(_) => drop(self.job.wait(limits::QUIT_TIMEOUT)),
                Err(error) => {
                    tracing::warn!(service = %self.programs.service, %error, "the service did not stop cleanly")
                }
            }
        }
        self.job.kill().map_err(failed)?;
        match self.job.wait(limits::QUIT_TIMEOUT) {
            Some(_) => Ok(()),
            None => Err(failed(std::io::ErrorKind::TimedOut.into())),
        }
    }
}

/// Updates the count of consecutive `alive` failures. A failure to start the program, for example for lack of
/// descriptors, says nothing about the service and is not counted.
fn failures_after(failures: u32, asked: &Result<Finished, ProgramError>) -> u32 {
    match asked {
        Ok(_) => 0,
        Err(ProgramError::Start { .. }) => failures,
        Err(_) => failures + 1,
    }
}

/// The directories that a snapshot is restored into.
#[derive(Debug)]
pub(super) struct PreparedCommand {
    programs: Programs,
    target: DirTarget,
}

impl PreparedCommand {
    pub(super) fn new(programs: Programs) -> Result<Self, ProgramError> {
        let target = DirTarget::new(programs.snapshot_dir()?.to_owned());
        Ok(Self { programs, target })
    }

    /// The programs, once all regions are restored.
    pub(super) fn completed(self) -> Result<Programs, ProgramError> {
        if self.target.is_complete() { Ok(self.programs) } else { Err(ProgramError::Incomplete) }
    }
}

impl PreparedCommand {
    pub(super) fn target(&self) -> &dyn RestoreTarget {
        &self.target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: "Too many open files" on the node counted as three failures, and a healthy service was killed.
    #[test]
    fn a_failure_to_start_alive_is_not_counted() {
        let path = std::path::PathBuf::from("alive");
        let unstarted = ProgramError::Start { path: path.clone(), source: rustix::io::Errno::MFILE.into() };
        assert_eq!(failures_after(2, &Err(unstarted)), 2);
        let late = ProgramError::TimedOut { path, patience: limits::COMMAND_ALIVE_TIMEOUT };
        assert_eq!(failures_after(2, &Err(late)), 3);
        let yes = Finished { stdout: Vec::new(), paused: None, resumed: None };
        assert_eq!(failures_after(2, &Ok(yes)), 0);
    }
}
