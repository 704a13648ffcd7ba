//! The services that experiments run, and their configuration.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use sustain_testkit::process::output;

use crate::mail::{CPUS, MEMORY_MIB, MailGuest};

/// The mail server's ports on each node and in the guest.
pub(crate) const PORTS: [(u16, u16); 2] = [(2525, 25), (2110, 110)];

/// The parameters of the service `mail`.
#[derive(Debug, Clone)]
pub struct MailService {
    /// The guest's files.
    pub guest: MailGuest,
    /// The snapshot interval.
    pub interval: Duration,
    /// The number of snapshots after which the newest becomes the base.
    pub rebase_after: usize,
    /// Whether the service has a merge helper.
    pub is_merged: bool,
}

/// The merge helper in the guest.
const HELPER: &str = "/usr/local/lib/sustain/helper";

/// The workload of a cluster.
#[derive(Debug, Clone)]
pub enum Workload {
    /// No service, only pushed files.
    Files,
    /// A mail server, as the service `mail`.
    Mail(MailService),
    /// The counter guest, on port 8080 of each node.
    Counter {
        /// The guest built by `make setup`.
        guest: PathBuf,
        /// Its memory.
        memory_mib: u64,
    },
}

impl Workload {
    /// The arguments that the workload needs for `snapctl init`.
    pub(crate) fn init_arguments(&self) -> Vec<String> {
        let Self::Counter { guest, memory_mib } = self else { return Vec::new() };
        vec![format!("--guest={}", guest.display()), format!("--memory={memory_mib}MiB")]
    }

    /// Adds the service to all configurations.
    pub(crate) fn configure(&self, snapctl: &Path, configs: &[PathBuf]) -> anyhow::Result<()> {
        let Self::Mail(service) = self else { return Ok(()) };
        let mut add = Command::new(snapctl);
        add.args(["service", "add", "mail", "--cpus", &CPUS.to_string()]);
        add.args(["--accel", sustain_testkit::accel::name(), "--durability", "async"]);
        add.arg("--memory").arg(format!("{MEMORY_MIB}M"));
        add.arg("--interval").arg(format!("{}ms", service.interval.as_millis()));
        for (port, guest_port) in PORTS {
            add.arg("--forward").arg(format!("{port}:{guest_port}"));
        }
        if service.is_merged {
            add.args(["--merge-helper", HELPER]);
        }
        // The probe delays the first snapshot until the mail server has booted.
        add.args(["--probe", "banner:220 "]);
        add.arg("--disk")
            .arg(service.guest.file("disk.raw")?)
            .arg("--kernel")
            .arg(service.guest.file("vmlinuz")?);
        add.arg("--initramfs").arg(service.guest.file("initramfs.cpio.gz")?);
        configs.iter().for_each(|config| _ = add.arg("--config").arg(config));
        output(&mut add)?;
        for config in configs {
            let text = fs::read_to_string(config)?;
            let text = with(&text, "rebase-after", service.rebase_after)?;
            // An overloaded mail server is slow, but must not be failed over.
            let text = with(&text, "failures", 10_000)?;
            fs::write(config, with(&text, "start-timeout", "\"1h\"")?)?;
        }
        Ok(())
    }
}

/// Replaces the value of a key in a configuration.
fn with(text: &str, key: &str, value: impl std::fmt::Display) -> anyhow::Result<String> {
    let start = format!("{key} = ");
    ensure!(text.lines().any(|line| line.starts_with(&start)), "no {key} in the configuration");
    let line = |line: &str| {
        if line.starts_with(&start) { format!("{start}{value}\n") } else { format!("{line}\n") }
    };
    Ok(text.lines().map(line).collect())
}
