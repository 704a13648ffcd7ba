//! Detects a QEMU that is running but no longer responds.
//!
//! After a command times out, the watchdog sends one more. If that also times out, QEMU counts as hung, so a VM is
//! abandoned only after two consecutive timeouts with no message in between. Time during which this process was
//! stalled does not count (see [`crate::sys::timeout`]), so that a stalled host does not lose its VMs.

use std::time::{Duration, Instant};

use serde_json::json;

use super::Client;
use crate::error::QmpError;
use crate::limits::{QMP_WATCH_INTERVAL, QMP_WATCH_TIMEOUT};

/// Sends periodic liveness checks.
#[derive(Debug)]
pub(crate) struct Watchdog {
    checked: Instant,
}

impl Watchdog {
    /// Starts watching a QEMU that has just responded.
    pub(crate) fn new() -> Self {
        Self { checked: Instant::now() }
    }

    /// Returns how long QEMU has been unresponsive, if it counts as hung. Sends a check if one is due or the last
    /// command timed out.
    pub(crate) fn hung(&mut self, qmp: &mut Client) -> Option<Duration> {
        let before = qmp.unresponsive();
        // A command would let a suspended guest run, and change megabytes.
        if before.is_none() && (self.checked.elapsed() < QMP_WATCH_INTERVAL || qmp.is_suspended()) {
            return None;
        }
        let checked = qmp.execute("query-status", json!({}), QMP_WATCH_TIMEOUT);
        self.checked = Instant::now();
        // An error response proves liveness, and an exit is detected through the process handle.
        match (checked, before) {
            (Err(QmpError::Timeout { timeout, .. }), Some(before)) => Some(before + timeout),
            _ => None,
        }
    }
}
