//! Reports what a guest could reach after an escape from QEMU.

use std::path::Path;

use sustain_vmdriver::{Gap, confinement_gaps, is_exempt_from_landlock, is_readable_when_confined};

use super::finding::Finding;
use crate::config::Config;

const CHECK: &str = "confinement";

/// Examines the confinement of this QEMU, and the places of the node's files.
pub(super) fn examine(qemu: &Path, config: Option<&Config>) -> Vec<Finding> {
    let mut findings = judge(&confinement_gaps());
    if is_exempt_from_landlock(qemu) {
        let what = format!("{} fails under Landlock, so it can read the node's keys", qemu.display());
        let fix = "install QEMU and all that it needs in /usr or /usr/local, and restart the node";
        findings.push(Finding::warning(CHECK, what, fix));
    }
    if let Some(config) = config {
        let secrets =
            config.services.iter().flat_map(|service| &service.secret_file).chain(&config.secret_file);
        for path in secrets.chain([&config.key_file, &config.store, &config.run]) {
            if is_readable_when_confined(path) {
                let what = format!("{} is in a directory that QEMU may read", path.display());
                findings.push(Finding::warning(
                    CHECK,
                    what,
                    "move it to /var/lib/sustain, and configure that path",
                ));
            }
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "QEMU, the disk server and qemu-img reach only their own files"));
    }
    findings
}

fn judge(gaps: &[Gap]) -> Vec<Finding> {
    const NEWER_KERNEL: &str = "boot Linux 6.12 or newer, as in Debian 13";
    let mut findings = Vec::new();
    for gap in gaps {
        let (ability, fix) = match gap {
            Gap::Files => (
                "reading and changing the node's keys, its store and other guests",
                "add landlock to the kernel's `lsm=` list, and allow its system calls in the unit or container",
            ),
            _ if gaps.contains(&Gap::Files) => continue,
            Gap::Truncation => ("truncating the node's files", NEWER_KERNEL),
            Gap::Connections => ("opening TCP connections", NEWER_KERNEL),
            Gap::Signals => ("killing the node and other VMs", NEWER_KERNEL),
            Gap::Sockets => (
                "using the admin socket and other guests' disks",
                "remove the node's hard limits on locks and on resident memory (LimitLOCKS and LimitRSS)",
            ),
        };
        let what = format!("the kernel cannot keep a guest that escapes from QEMU from {ability}");
        findings.push(Finding::warning(CHECK, what, fix));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gap_is_named_unless_landlock_is_missing_altogether() {
        let old_kernel = judge(&[Gap::Truncation, Gap::Signals]);
        assert!(old_kernel[0].what.contains("truncating") && old_kernel[1].what.contains("killing"));
        let [none] = &judge(&[Gap::Files, Gap::Truncation, Gap::Signals])[..] else { panic!() };
        assert!(none.what.contains("keys") && none.fix.as_ref().unwrap().contains("lsm="));
    }
}
