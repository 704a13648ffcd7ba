//! The accelerator of the benchmarks' guests, which is KVM if the host has it or `make ACCEL=kvm` demands it.

use std::fs::{self, File};

/// The accelerator that was asked for, if any. A guest then fails to start instead of using the other.
pub fn requested() -> Option<String> {
    std::env::var("SUSTAIN_ACCEL").ok().filter(|name| !name.is_empty())
}

/// Whether guests use KVM. Some virtual hosts have its device, but no hardware virtualization behind it.
pub fn is_kvm() -> bool {
    if let Some(name) = requested() {
        return name == "kvm";
    }
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    File::open("/dev/kvm").is_ok() && cpu.split_whitespace().any(|flag| ["vmx", "svm"].contains(&flag))
}

/// The value of `--accel` for `snapctl`.
pub fn name() -> &'static str {
    if is_kvm() { "kvm" } else { "tcg" }
}

/// The value of `-accel` for a plain QEMU that is compared with a service.
pub fn qemu_argument() -> &'static str {
    if is_kvm() { "kvm" } else { "tcg,thread=multi,tb-size=128" }
}
