//! `snapctl doctor`: checks a machine and its node, and names the fix of each fault.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use sustain_node::admin::doctor::{self, Finding, Level};
use sustain_node::config::Config;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, StatusQuery};
use sustain_node::{Daemon, exit};
use sustain_proto::human::{counted, escaped, quoted_path};
use tokio::runtime::Builder;

use crate::client::{Client, runtime};
use crate::output::Output;
use crate::target::Selection;

/// How long the daemon's checks may take. They include QEMU's probes, on a machine that may be overloaded.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(180);

/// The configuration of the node that systemd runs.
const INSTALLED_CONFIG: &str = "/etc/sustain/config.toml";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Check this machine and its node, and name the fix of each fault
///
/// Checks the configuration, keys, QEMU, KVM, write tracking, memory, free space, ports, services, peers and clocks.
/// Works before a cluster exists. A running node makes the checks itself, as its own user and in its sandbox. Changes
/// nothing. Exits with 1 if any finding is a failure; warnings do not count.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {}

#[derive(Serialize)]
struct Report {
    /// The most serious level of any finding.
    level: Level,
    findings: Vec<Finding>,
}

pub(crate) fn run(_: DoctorArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let is_named = selection.store.is_some() || !selection.config.is_empty();
    let mut findings = match selection.load_config() {
        Ok((path, node)) => {
            let what =
                format!("{} configures node {} of cluster {}", path.display(), node.name, node.cluster);
            [vec![Finding::ok("config", what)], of_node(&path, &node)].concat()
        }
        Err(failure) if failure.exit_code == exit::USAGE && is_named => return Err(failure),
        Err(failure) => [vec![without_config(failure)], examine(None)].concat(),
    };
    findings.push(crate::compose::appliance::finding());
    findings.push(synchronization(is_synchronized()));
    let level = findings.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    output.result(&Report { level, findings }, describe)?;
    Ok(if level == Level::Failure { exit::FAILURE } else { exit::SUCCESS })
}

/// Makes the checks in this process. What the probes would log is in the findings.
fn examine(node: Option<&Config>) -> Vec<Finding> {
    tracing::subscriber::with_default(tracing::subscriber::NoSubscriber::new(), || doctor::examine(node))
}

fn without_config(failure: Failure) -> Finding {
    if failure.exit_code == exit::USAGE {
        let fix = "`sudo snapctl init` creates a cluster, and `sudo snapctl join TOKEN` joins one";
        return Finding::warning("config", "this machine has no node yet", fix);
    }
    Finding::failure("config", failure.error, failure.hint.unwrap_or_else(|| "correct the file".to_owned()))
}

fn of_node(path: &Path, node: &Config) -> Vec<Finding> {
    let client = Client::new(node.admin_socket.clone());
    let is_installed = path == Path::new(INSTALLED_CONFIG);
    let manual = format!("`snapctl node --config {}`", quoted_path(path));
    let restart = if is_installed {
        "`sudo systemctl restart sustain`".to_owned()
    } else {
        format!("stop it, and run {manual}")
    };
    if client.is_listening() {
        return of_daemon(&client, &restart);
    }
    let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    let access = rustix::fs::access(&node.admin_socket, rustix::fs::Access::WRITE_OK);
    if access.map_err(io::Error::from).is_err_and(is_denied) {
        let what =
            format!("this user may not use {}, so the node was not examined", node.admin_socket.display());
        return [vec![Finding::failure("daemon", what, "`sudo snapctl doctor`")], examine(None)].concat();
    }
    let mut found = examine(Some(node));
    if let Err(error) = Daemon::check_disks(node) {
        // That space is on the file system beneath the mount point.
        found.retain(|finding| finding.check != "space");
        found.push(Finding::failure("disks", error.to_string(), "mount the disk, and start the node"));
    }
    // A daemon that was starting meanwhile would be taken for another program on its ports.
    if client.is_listening() {
        return of_daemon(&client, &restart);
    }
    let start = if is_installed { "`sudo systemctl start sustain`".to_owned() } else { manual };
    let what = "the node is not running, so its peers and created services were not examined";
    [vec![Finding::warning("daemon", what, start)], found].concat()
}

fn of_daemon(client: &Client, restart: &str) -> Vec<Finding> {
    let alone = |finding| [vec![finding], examine(None)].concat();
    let status: Value = match client.get(routes::STATUS.query(&StatusQuery::default()).untyped()) {
        Ok(status) => status,
        Err(failure) => return alone(Finding::failure("daemon", failure.error, restart)),
    };
    let checks = async { tokio::time::timeout(CHECKS_TIMEOUT, client.get_async(routes::DOCTOR)).await };
    let late = || {
        Failure::new(
            exit::UNREACHABLE,
            format!("its checks did not end within {} s", CHECKS_TIMEOUT.as_secs()),
        )
    };
    let found = runtime(&mut Builder::new_current_thread())
        .and_then(|it| it.block_on(checks).unwrap_or_else(|_| Err(late())));
    let version = status["version"].as_str().unwrap_or("unknown");
    let what = format!("process {} runs version {version}", status["pid"]);
    match found {
        Ok(found) if version == VERSION => [vec![Finding::ok("daemon", what)], found].concat(),
        Ok(found) => [
            vec![Finding::warning("daemon", format!("{what}, and this program is {VERSION}"), restart)],
            found,
        ]
        .concat(),
        Err(failure) if failure.exit_code == exit::UNREACHABLE => {
            alone(Finding::failure("daemon", failure.error, restart))
        }
        Err(_) => alone(Finding::warning(
            "daemon",
            format!("{what}, a release that cannot examine itself"),
            restart,
        )),
    }
}

/// Whether the kernel's clock is synchronized. This process asks, because the daemon's sandbox hides the answer.
fn is_synchronized() -> Option<bool> {
    let arguments = ["show", "--property=NTPSynchronized", "--value"];
    let output = Command::new("timedatectl").args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| output.stdout.starts_with(b"yes"))
}

fn synchronization(is_synchronized: Option<bool>) -> Finding {
    let fix = "`sudo apt install systemd-timesyncd && sudo timedatectl set-ntp true`, unless another NTP client runs";
    match is_synchronized {
        Some(true) => Finding::ok("clock", "the system clock is synchronized"),
        Some(false) => {
            Finding::warning("clock", "the system clock, which guests follow, is not synchronized", fix)
        }
        None => {
            Finding::warning("clock", "timedatectl cannot tell whether the system clock is synchronized", fix)
        }
    }
}

fn describe(report: &Report) -> String {
    let width = report.findings.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
    let mut lines = Vec::new();
    for Finding { check, level, what, fix, .. } in &report.findings {
        let level = match level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            _ => "FAILURE",
        };
        let what = what.split_whitespace().collect::<Vec<_>>().join(" ");
        lines.push(format!("{level:7}  {check:width$}  {}", escaped(&what)));
        lines.extend(fix.iter().map(|fix| format!("{:7}  {:width$}  fix: {}", "", "", escaped(fix))));
    }
    let count = |level| report.findings.iter().filter(|finding| finding.level == level).count() as u64;
    let failures = counted(count(Level::Failure), "failure", "failures");
    lines.push(format!("\n{failures}, {}", counted(count(Level::Warning), "warning", "warnings")));
    lines.join("\n")
}
