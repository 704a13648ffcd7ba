//! A small synchronous client for QMP, QEMU's JSON control protocol.
//!
//! [`message`] parses untrusted input. [`client`] executes commands over a Unix socket, each with a deadline, and
//! queues events. [`watchdog`] detects a hung QEMU.

mod client;
mod message;
mod watchdog;

use std::time::Duration;

use crate::error::{ExitReport, QmpError};
use crate::sys::process::Process;

pub(crate) use client::{Client, Pending};
pub(crate) use message::Event;
pub(crate) use watchdog::Watchdog;

/// How long QEMU may take to exit after closing its control connection.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns QEMU's exit status if its exit caused this error.
pub(crate) fn exit_report(process: &Process, error: &QmpError) -> Option<Box<ExitReport>> {
    let timeout = match error {
        QmpError::Closed | QmpError::Io { .. } => EXIT_TIMEOUT,
        _ => Duration::ZERO,
    };
    process.wait(timeout).map(Box::new)
}
