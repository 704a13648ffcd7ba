//! Checks of the host and its QEMU binary, made before a VM starts.

pub(crate) mod features;
pub(crate) mod host;
pub(crate) mod host_cpu;
pub(crate) mod kvm;
pub(crate) mod machine;
pub(crate) mod ovmf;
pub(crate) mod tracking;
