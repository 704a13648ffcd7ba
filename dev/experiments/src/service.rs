//! What a cluster sustains, and how it is told.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;

use crate::mail::{CPUS, MEMORY_MIB, MailGuest};
use crate::programs::run;

/// The mail server's ports on each node, and in the guest.
pub(crate) const PORTS: [(u16, u16); 2] = [(2525, 25), (2110, 110)];

/// What the service `mail` is like.
#[derive(Debug, Clone)]
pub struct MailService {
    /// The guest's files.
    pub guest: MailGuest,
    /// Between two snapshots.
    pub interval: Duration,
    /// Snapshots after which the newest one becomes the base.
    pub rebase_after: usize,
    /// Whether the work of two servers is merged.
    pub is_merged: bool,
}

/// The guest's program that merges mail.
const HELPER: &str = "/usr/local/lib/sustain/helper";

/// What a cluster is for.
#[derive(Debug, Clone)]
pub enum Sustained {
    /// Nothing runs. It keeps files that are pushed.
    Files,
    /// A mail server, as the service `mail`.
    Mail(MailService),
    /// The test guest, which counts, on port 8080 of each node.
    Counter {
        /// What `make setup` has built.
        guest: PathBuf,
        /// Its memory.
        memory_mib: u64,
    },
}

impl Sustained {
    /// What a new cluster is told of it.
    pub(crate) fn prepare(&self, init: &mut Command) {
        if let Self::Counter { guest, memory_mib } = self {
            init.arg("--guest").arg(guest).arg("--memory").arg(format!("{memory_mib}MiB"));
        }
    }

    /// What is added to all nodes' configurations.
    pub(crate) fn configure(&self, snapctl: &Path, configs: &[PathBuf]) -> anyhow::Result<()> {
        let Self::Mail(service) = self else { return Ok(()) };
        let mut add = Command::new(snapctl);
        add.args(["service", "add", "mail", "--cpus", &CPUS.to_string()]);
        add.arg("--memory").arg(format!("{MEMORY_MIB}M"));
        add.arg("--interval").arg(format!("{}ms", service.interval.as_millis()));
        for (port, guest_port) in PORTS {
            add.arg("--forward").arg(format!("{port}:{guest_port}"));
        }
        if service.is_merged {
            add.args(["--merge-helper", HELPER]);
        }
        // With it the first snapshot is of a mail server that has booted.
        add.args(["--probe", "banner:220 "]);
        add.arg("--disk")
            .arg(service.guest.file("disk.raw")?)
            .arg("--kernel")
            .arg(service.guest.file("vmlinuz")?);
        add.arg("--initramfs").arg(service.guest.file("initramfs.cpio.gz")?);
        configs.iter().for_each(|config| _ = add.arg("--config").arg(config));
        run(&mut add)?;
        for config in configs {
            let text = fs::read_to_string(config)?;
            let text = with(&text, "rebase-after", service.rebase_after)?;
            // A mail server under a load that it can't bear is slow, and yet to stay where it is.
            let text = with(&text, "failures", 10_000)?;
            fs::write(config, with(&text, "start-timeout", "\"1h\"")?)?;
        }
        Ok(())
    }
}

/// A configuration with another value for a key.
fn with(text: &str, key: &str, value: impl std::fmt::Display) -> anyhow::Result<String> {
    let start = format!("{key} = ");
    ensure!(text.lines().any(|line| line.starts_with(&start)), "no {key} in the configuration");
    let line = |line: &str| {
        if line.starts_with(&start) { format!("{start}{value}\n") } else { format!("{line}\n") }
    };
    Ok(text.lines().map(line).collect())
}
