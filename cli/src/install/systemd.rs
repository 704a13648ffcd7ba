//! The daemon's unit and user.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use sustain_node::exit;
use sustain_node::operations::Failure;

use super::layout::USER;
use super::{failed, write_file};

const UNIT: &str = "sustain.service";

/// The package's files, for a program that was installed without the package.
const UNIT_TEXT: &str = include_str!("../../../packaging/sustain.service");
const HOLDER_TEXT: &str = include_str!("../../../packaging/hold-address");
const ADDRESS_UNITS: [(&str, &str); 2] = [
    ("sustain-address.socket", include_str!("../../../packaging/sustain-address.socket")),
    ("sustain-address@.service", include_str!("../../../packaging/sustain-address@.service")),
];
const USERS_TEXT: &str = include_str!("../../../packaging/sustain.sysusers");

/// The program that [`UNIT_TEXT`] runs, and its place without the package. The unit cannot see home directories.
const PACKAGED_PROGRAM: &str = "/usr/bin/snapctl";
const LOCAL_PROGRAM: &str = "/usr/local/bin/snapctl";

/// The same for the script that holds the cluster's address.
const PACKAGED_HOLDER: &str = "/usr/lib/sustain/hold-address";
const LOCAL_HOLDER: &str = "/usr/local/bin/sustain-hold-address";

/// Fails if [`prepare`] would, because another unit has the name.
pub(super) fn check() -> Result<(), Failure> {
    if is_installed()? { owner().map(drop) } else { Ok(()) }
}

fn is_installed() -> Result<bool, Failure> {
    Ok(run("systemctl", &["show", "--property=LoadState", "--value", UNIT])? != "not-found")
}

/// Installs the program, the user and the units unless there is a unit already. Returns the user's ID and group ID.
pub(super) fn prepare() -> Result<(u32, u32), Failure> {
    if !is_installed()? {
        let own = Path::new("/proc/self/exe");
        write_file(Path::new(LOCAL_PROGRAM), File::open(own).map_err(failed("read", own))?, 0o755)?;
        write_file(Path::new("/etc/sysusers.d/sustain.conf"), USERS_TEXT.as_bytes(), 0o644)?;
        run("systemd-sysusers", &["sustain.conf"])?;
        write_file(Path::new(LOCAL_HOLDER), HOLDER_TEXT.as_bytes(), 0o755)?;
        for (unit, text) in ADDRESS_UNITS.into_iter().chain([(UNIT, UNIT_TEXT)]) {
            let text = text.replace(PACKAGED_PROGRAM, LOCAL_PROGRAM).replace(PACKAGED_HOLDER, LOCAL_HOLDER);
            write_file(&Path::new("/etc/systemd/system").join(unit), text.as_bytes(), 0o644)?;
        }
    }
    owner()
}

fn owner() -> Result<(u32, u32), Failure> {
    user().map_err(|failure| {
        failure.with_hint("`systemctl cat sustain` shows a unit of another origin: remove it, and try again")
    })
}

/// The ID and group ID of the daemon's user.
pub(super) fn user() -> Result<(u32, u32), Failure> {
    let number = |option| {
        let text = run("id", &[option, USER])?;
        text.parse()
            .map_err(|_| Failure::new(exit::FAILURE, format!("the user {USER} has the invalid ID {text}")))
    };
    Ok((number("-u")?, number("-g")?))
}

/// Returns when the node has reported that it is ready.
pub(super) fn enable_and_start() -> Result<(), Failure> {
    let started = run("systemctl", &["enable", UNIT]).and_then(|_| run("systemctl", &["restart", UNIT]));
    started.map(drop).map_err(|failure| {
        let log = run("journalctl", &["--unit", UNIT, "--lines=8", "--output=cat", "--no-pager"]);
        let log = log.unwrap_or_default().replace('\n', "\n  ");
        Failure::new(
            exit::PARTIAL,
            format!("the node is configured, but did not start: {}\n  {log}", failure.error),
        )
        .with_hint("fix the cause, and run `sudo systemctl enable --now sustain`")
    })
}

/// Runs a program and returns its trimmed output.
fn run(program: &str, arguments: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(failed("run", Path::new(program)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    let reason = reason.lines().next().unwrap_or_default();
    Err(Failure::new(exit::FAILURE, format!("`{program} {}` failed: {reason}", arguments.join(" "))))
}

#[cfg(test)]
mod tests {
    use super::super::layout::{CONFIG, STATE};
    use super::*;

    #[test]
    fn the_unit_names_the_same_files_and_user() {
        for line in [
            format!("ExecStart={PACKAGED_PROGRAM} node --config {CONFIG}"),
            format!("StateDirectory={}", STATE.strip_prefix("/var/lib/").unwrap()),
            format!("User={USER}"),
        ] {
            assert!(UNIT_TEXT.lines().any(|found| found == line), "{line}");
        }
        assert!(
            USERS_TEXT.lines().any(|line| line.starts_with(&format!("u {USER} ")) && line.contains(STATE))
        );
    }
}
