//! A description of the hardware and software, which is saved with every measurement.

use std::path::Path;
use std::process::Command;

use sustain_testkit::process::output;

fn first_line(command: &mut Command) -> String {
    let text = output(command).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// The value of a key in a `/proc` file.
fn proc_value(file: &str, key: &str) -> String {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(key)).and_then(|line| line.split_once(':'));
    line.map_or("unknown", |(_, value)| value.trim()).to_owned()
}

/// The machine and the software versions, one per line.
pub(crate) fn setting(snapctl: &Path) -> Vec<String> {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let processor = proc_value("/proc/cpuinfo", "model name");
    let memory_kib: f64 =
        proc_value("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0.0);
    let kernel = first_line(Command::new("uname").arg("-r"));
    let commit = first_line(Command::new("git").args(["describe", "--always", "--dirty", "--exclude", "*"]));
    vec![
        format!("machine: {cores} cores of {processor} and {:.0} GB", memory_kib / 1e6),
        format!("system: {} with Linux {kernel}", distribution()),
        format!("guests: run under {}", if sustain_testkit::accel::is_kvm() { "KVM" } else { "emulation" }),
        format!("version: {} of commit {commit}", first_line(Command::new(snapctl).arg("--version"))),
        format!("version: {}", first_line(Command::new("qemu-system-x86_64").arg("--version"))),
    ]
}

fn distribution() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or("unknown").trim_matches('"').to_owned()
}
