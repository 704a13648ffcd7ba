//! On what was measured: without that no number means anything.

use std::path::Path;
use std::process::Command;

use crate::programs::run;

fn first_line(command: &mut Command) -> String {
    let text = run(command).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// What `/proc` says of the processor or the memory.
fn told(file: &str, key: &str) -> String {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(key)).and_then(|line| line.split_once(':'));
    line.map_or("unknown", |(_, value)| value.trim()).to_owned()
}

/// The machine and the versions of all that takes part, a line each.
pub(crate) fn setting(snapctl: &Path) -> Vec<String> {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let processor = told("/proc/cpuinfo", "model name");
    let memory_kib: f64 = told("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0.0);
    let kernel = first_line(Command::new("uname").arg("-r"));
    let commit = first_line(Command::new("git").args(["describe", "--always", "--dirty", "--exclude", "*"]));
    vec![
        format!("machine: {cores} cores of {processor} and {:.0} GB", memory_kib / 1e6),
        format!("system: {} with Linux {kernel}", distribution()),
        format!("guests: run under {}", if has_kvm() { "KVM" } else { "emulation" }),
        format!("version: {} of commit {commit}", first_line(Command::new(snapctl).arg("--version"))),
        format!("version: {}", first_line(Command::new("qemu-system-x86_64").arg("--version"))),
    ]
}

fn distribution() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or("unknown").trim_matches('"').to_owned()
}

/// Whether the processor lets guests run on it: the device may be there all the same.
pub(crate) fn has_kvm() -> bool {
    let flags = told("/proc/cpuinfo", "flags");
    Path::new("/dev/kvm").exists() && flags.split(' ').any(|flag| flag == "vmx" || flag == "svm")
}
