//! Applies a [`ThrottleSetting`] to a QEMU, and estimates how much its guest has changed.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use sustain_proto::{CpuTimes, ThrottleSetting, Work};

use super::chassis::Chassis;
use super::launch::Machine;
use crate::disk::{Disk, Traffic};
use crate::limits::{QMP_COMMAND_TIMEOUT, TRIMMED_BYTES_MAX, WATCHED_COPY_BYTES_MAX};
use crate::memory::page_set::PAGE_BYTES;
use crate::memory::tracking::Quotas;
use crate::qmp::Client;
use crate::sys::suspension::{Usage, UsageCounter, scheduled_times};

pub(crate) struct Throttling {
    setting: ThrottleSetting,
    /// The first write to a page that kernel tracking has protected causes a page fault.
    counter: Option<UsageCounter>,
    usage_at_pause: Usage,
    /// The counter of page faults at the last look.
    faults_at_look: u64,
    /// The disk server's counter of trimmed bytes at that time.
    trimmed_at_look: u64,
    quotas: Option<Quotas>,
    /// The guest has reset its machine since the last look.
    pub(crate) has_reset: bool,
    pid: u32,
    /// The host's threads that run the virtual processors. Emulated processors may share one.
    cpu_threads: BTreeSet<u64>,
    /// The sum of the pauses for snapshots.
    paused_ms: f64,
    /// The part of that sum that the node has not asked for yet.
    unreported_pauses: Duration,
    /// The sum of the suspensions, and of the sleeps of all processors.
    throttled: Duration,
}

impl Throttling {
    pub(crate) fn new(machine: &mut Machine) -> Self {
        let pid = machine.process.pid();
        let opened = machine.process.suspension().and_then(|suspension| {
            machine.qmp.allow_suspension(suspension);
            UsageCounter::open(pid)
        });
        if let Err(error) = &opened {
            tracing::warn!(service = %machine.service, %error, "the guest's memory writes cannot be throttled");
        }
        let counter = opened.ok();
        let usage_at_pause = counter.as_ref().and_then(UsageCounter::read).unwrap_or_default();
        // A QEMU that does not answer is reported by its watchdog.
        let cpus = machine.qmp.execute("query-cpus-fast", json!({}), QMP_COMMAND_TIMEOUT).unwrap_or_default();
        let cpu_threads =
            cpus.as_array().into_iter().flatten().filter_map(|cpu| cpu["thread-id"].as_u64()).collect();
        Self {
            setting: ThrottleSetting::default(),
            counter,
            usage_at_pause,
            faults_at_look: usage_at_pause.faults,
            trimmed_at_look: 0,
            quotas: machine.quotas.take(),
            has_reset: false,
            pid,
            cpu_threads,
            paused_ms: 0.0,
            unreported_pauses: Duration::ZERO,
            throttled: Duration::ZERO,
        }
    }

    pub(crate) fn count_pause(&mut self, pause_ms: f64) {
        self.paused_ms += pause_ms;
        self.unreported_pauses += Duration::from_micros((pause_ms * 1e3) as u64);
    }

    /// Returns the time for which the average processor was held since the last call.
    pub(crate) fn take_held_time(&mut self, qmp: &mut Client) -> Duration {
        let suspended = qmp.take_suspended_time();
        let slept = self.quotas.as_mut().map(Quotas::take_slept_time).unwrap_or_default();
        self.throttled += suspended + slept;
        std::mem::take(&mut self.unreported_pauses) + suspended + slept / self.cpu_threads.len().max(1) as u32
    }

    pub(crate) fn cpu_times(&self) -> CpuTimes {
        let mut times = CpuTimes {
            paused_ms: self.paused_ms as u64,
            throttled_ms: self.throttled.as_millis() as u64,
            ..CpuTimes::default()
        };
        for (running, waiting) in
            self.cpu_threads.iter().filter_map(|thread| scheduled_times(self.pid, *thread))
        {
            times.running_ms += running.as_millis() as u64;
            times.waiting_ms += waiting.as_millis() as u64;
        }
        times
    }

    fn usage(&self) -> Usage {
        self.counter.as_ref().and_then(UsageCounter::read).unwrap_or(self.usage_at_pause)
    }

    /// The page faults since the last pause.
    pub(crate) fn faults(&self) -> u64 {
        self.usage().faults.saturating_sub(self.usage_at_pause.faults)
    }

    /// Whether the guest is watched, and has written so little memory that a pre-copy would only delay its clients.
    pub(crate) fn has_few_changes(&self) -> bool {
        self.setting != ThrottleSetting::default()
            && self.counter.is_some()
            && self.faults() * PAGE_BYTES <= WATCHED_COPY_BYTES_MAX
    }

    /// Estimates the work of a guest that may have written `open_pages` without a page fault.
    pub(crate) fn look(&mut self, disk: Option<&Disk>, open_pages: u64) -> Work {
        let traffic = limit_reads(disk, self.setting.read_bytes);
        let usage = self.usage();
        let recent_faults = usage.faults.saturating_sub(self.faults_at_look);
        self.faults_at_look = usage.faults;
        // The counter does not begin at zero if the disk is older than this QEMU.
        let trimmed_bytes = traffic.trimmed_bytes.saturating_sub(self.trimmed_at_look).min(TRIMMED_BYTES_MAX);
        self.trimmed_at_look = traffic.trimmed_bytes;
        Work {
            disk_bytes: traffic.dirty_bytes,
            read_bytes: traffic.read_bytes,
            memory_bytes: (usage.faults.saturating_sub(self.usage_at_pause.faults) + open_pages) * PAGE_BYTES,
            recent_bytes: recent_faults * PAGE_BYTES,
            cpu_ms: usage.cpu_ms.saturating_sub(self.usage_at_pause.cpu_ms),
            wants_reads: traffic.wants_reads,
            has_trims: traffic.has_trims,
            trimmed_bytes,
            has_reset: std::mem::take(&mut self.has_reset),
        }
    }

    pub(crate) fn apply(&mut self, setting: ThrottleSetting, qmp: &mut Client, chassis: &Chassis) {
        let before = std::mem::replace(&mut self.setting, setting);
        if setting.pages.is_some() || before.pages.is_some() {
            self.quotas.iter_mut().for_each(|quotas| quotas.grant(setting.pages));
        }
        self.suspend_again(qmp);
        // Any other change of the quota takes effect at the next look.
        if setting.read_bytes != before.read_bytes && matches!(setting.read_bytes, None | Some(0)) {
            limit_reads(chassis.disk.as_ref(), setting.read_bytes);
        }
        if let Some(gateway) = chassis.gateway() {
            gateway.quietly(|router| router.limit_input(setting.input_bytes));
        }
    }

    /// Admits all reads before a pause, which QEMU completes only after all disk requests.
    pub(crate) fn release_reads(&self, disk: Option<&Disk>) {
        if self.setting.read_bytes.is_some() {
            limit_reads(disk, None);
        }
    }

    /// Restarts the estimate, limits reads again and lists the completed ones, in the pause of a snapshot.
    pub(crate) fn in_pause(&mut self, disk: Option<&mut Disk>) {
        self.usage_at_pause = self.usage();
        let Some(disk) = disk else { return };
        if self.setting.read_bytes.is_some()
            && limit_reads(Some(disk), self.setting.read_bytes).read_bytes > 0
        {
            disk.fetch_reads();
        }
    }

    /// Whether the guest is suspended, or has just outrun its link.
    pub(crate) const fn is_throttled(&self) -> bool {
        self.setting.is_suspended || self.setting.is_tight
    }

    /// Keeps a throttled guest that no quotas pace from running unwatched, until the next throttle setting is applied.
    pub(crate) fn suspend_for_scan(&self, qmp: &mut Client) {
        if self.quotas.is_none() {
            qmp.set_suspended(self.is_throttled());
        }
    }

    /// Restores the suspension that a command to QEMU has ended.
    pub(crate) fn suspend_again(&self, qmp: &mut Client) {
        qmp.set_suspended(self.setting.is_suspended);
    }
}

/// See [`Disk::limit_reads`]. An error is ignored, because the next snapshot reports a lasting one.
fn limit_reads(disk: Option<&Disk>, bytes: Option<u64>) -> Traffic {
    disk.and_then(|disk| disk.limit_reads(bytes).ok()).unwrap_or_default()
}
