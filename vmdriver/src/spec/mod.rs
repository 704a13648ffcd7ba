//! The description of a VM, and its validation.

pub(crate) mod common_cpu;
pub(crate) mod hold;
mod mac;
mod machine;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::human::Size;

use crate::limits;

pub use hold::{OutputHold, SharedHold};
pub use mac::MacAddress;
pub use machine::{CPU_PORTABLE, Firmware, KERNEL_ARGS_PORTABLE, MachineSpec, Reach};

/// The default machine type. It is pinned because device state fits only the type that it was saved on. This type
/// exists in QEMU 7.2 and all later versions.
pub const MACHINE_DEFAULT: &str = "pc-q35-7.2";

/// The default CPU model: the most basic one, which every host can run or emulate.
pub const CPU_DEFAULT: &str = "qemu64";

/// The default size of guest memory.
pub const MEMORY_BYTES_DEFAULT: u64 = 256 << 20;

/// Default kernel arguments: a serial console, stable interface names and a fast boot, with all defences on.
/// Skipping the kernel's crypto self-tests alone saves a third of the boot time under emulation.
pub const KERNEL_ARGS_DEFAULT: &str = "console=ttyS0 quiet panic=-1 net.ifnames=0 random.trust_cpu=on \
                                       no_timer_check tsc=reliable cryptomgr.notests";

/// The accelerator that executes the guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Accel {
    /// KVM if it works, otherwise TCG.
    #[default]
    Auto,
    /// Hardware virtualization.
    Kvm,
    /// Software emulation, which is slower but works everywhere.
    Tcg,
}

impl Accel {
    /// Its name in QEMU's arguments.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }
}

/// Forwards a host TCP port to a guest port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortForward {
    /// The host's IPv4 listen address. With port 0 the system picks a free port; see
    /// [`Vm::forwards`](crate::Vm::forwards).
    pub host: SocketAddr,
    /// The port inside the guest.
    pub guest_port: u16,
}

/// The initial content of a guest's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSpec {
    /// The image that the service first starts from, raw or qcow2. It is never written to.
    pub image: PathBuf,
}

/// Why a spec is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The memory size is out of range or not a multiple of 1 MiB.
    #[error(
        "memory of {} is invalid: it must be a whole number of MiB, from {} to {}",
        Size(*found), Size(*min), Size(*max)
    )]
    Memory {
        /// The requested size.
        found: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// The number of CPUs is out of range.
    #[error("cpus is {found}: it must be from 1 to {max}")]
    Cpus {
        /// The requested number.
        found: u32,
        /// The maximum.
        max: u32,
    },
    /// A name that would change the meaning of QEMU's arguments.
    #[error("{field} {found:?} is not a valid QEMU name: only letters, digits and {also} are allowed")]
    Model {
        /// The field.
        field: &'static str,
        /// Its value.
        found: String,
        /// The permitted punctuation.
        also: &'static str,
    },
    /// The kernel would truncate or misparse its command line.
    #[error("kernel_args has {bytes} bytes: it may have at most {max}, and no line breaks or NUL")]
    KernelArgs {
        /// Its length.
        bytes: usize,
        /// The maximum.
        max: usize,
    },
    /// Neither a kernel nor a disk.
    #[error("there is neither a kernel nor a disk to boot from")]
    NothingToBoot,
    /// Too many forwards.
    #[error("{found} forwards are configured, but at most {max} are allowed")]
    Forwards {
        /// Their number.
        found: usize,
        /// The maximum.
        max: usize,
    },
    /// A forward that QEMU's user network does not support.
    #[error("invalid forward from {host} to guest port {guest_port}: {reason}")]
    Forward {
        /// The host address.
        host: SocketAddr,
        /// The guest port.
        guest_port: u16,
        /// The reason.
        reason: &'static str,
    },
    /// The disk size is out of range.
    #[error("a disk of {} is invalid: it must be larger than 0 and at most {}", Size(*found), Size(*max))]
    DiskSize {
        /// The requested size.
        found: u64,
        /// The maximum.
        max: u64,
    },
    /// A feature of self-contained VMs is used without [`MachineSpec::self_contained`].
    #[error("{what} requires a service made by `snapctl service create`")]
    NotSelfContained {
        /// The feature.
        what: &'static str,
    },
}

fn check_model(field: &'static str, text: &str, also: &'static str) -> Result<(), SpecError> {
    let legal = |c: char| c.is_ascii_alphanumeric() || also.contains(c);
    let begins = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && text.len() <= limits::MODEL_NAME_BYTES_MAX && text.chars().all(legal) {
        return Ok(());
    }
    let found = text.chars().take(limits::MODEL_NAME_BYTES_MAX).collect();
    Err(SpecError::Model { field, found, also })
}

pub(crate) fn check_forwards(forwards: &[PortForward]) -> Result<(), SpecError> {
    if forwards.len() > limits::FORWARDS_MAX {
        return Err(SpecError::Forwards { found: forwards.len(), max: limits::FORWARDS_MAX });
    }
    let mut hosts = BTreeSet::new();
    for forward in forwards {
        let reason = if !forward.host.is_ipv4() {
            "QEMU's user network listens on IPv4 only"
        } else if forward.guest_port == 0 {
            "the guest port must not be 0"
        } else if forward.host.port() != 0 && !hosts.insert(forward.host) {
            "the host address is used twice"
        } else {
            continue;
        };
        return Err(SpecError::Forward { host: forward.host, guest_port: forward.guest_port, reason });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sustain_proto::ServiceName;

    use super::*;

    fn spec() -> MachineSpec {
        MachineSpec::with_kernel(ServiceName::new("mail").unwrap(), "/guest/vmlinuz")
    }

    fn refused(change: impl FnOnce(&mut MachineSpec)) -> SpecError {
        let mut spec = spec();
        change(&mut spec);
        spec.validate().and_then(|()| spec.validate_boot()).unwrap_err()
    }

    #[test]
    fn no_default_switches_a_defence_of_the_kernel_off() {
        for arguments in [KERNEL_ARGS_DEFAULT, KERNEL_ARGS_PORTABLE] {
            assert!(!arguments.contains("mitigations") && !arguments.contains("nokaslr"), "{arguments}");
        }
    }

    #[test]
    fn the_defaults_are_valid() {
        spec().validate().unwrap();
        let mut spec = spec();
        spec.cpu = "qemu64,+sse4.2,hv-passthrough=off".into();
        spec.forwards = vec![PortForward { host: "127.0.0.1:0".parse().unwrap(), guest_port: 80 }; 2];
        spec.validate().unwrap();
    }

    #[test]
    fn nothing_in_a_spec_can_change_the_meaning_of_qemus_arguments() {
        for machine in ["", "q35,accel=kvm", "-q35", "q35 -monitor stdio", "q35\n"] {
            assert!(
                matches!(refused(|s| s.machine = machine.into()), SpecError::Model { .. }),
                "{machine:?}"
            );
        }
        for cpu in ["", "host -daemonize", ",x", "é"] {
            assert!(matches!(refused(|s| s.cpu = cpu.into()), SpecError::Model { .. }), "{cpu:?}");
        }
        assert!(matches!(refused(|s| s.kernel_args = "quiet\0x".into()), SpecError::KernelArgs { .. }));
        assert!(matches!(refused(|s| s.kernel_args = "x".repeat(4_096)), SpecError::KernelArgs { .. }));
    }

    #[test]
    fn a_kernel_or_a_disk_is_required() {
        assert_eq!(refused(|s| s.kernel = None), SpecError::NothingToBoot);
        let mut spec = spec();
        spec.kernel = None;
        spec.disk = Some(DiskSpec { image: "/images/mail.qcow2".into() });
        spec.validate().unwrap();
    }

    #[test]
    fn sizes_and_ports_have_bounds() {
        for bytes in [0, 1 << 20, (256 << 20) + 1, (256 << 30) + (1 << 20), u64::MAX] {
            assert!(matches!(refused(|s| s.memory_bytes = bytes), SpecError::Memory { .. }), "{bytes}");
        }
        MachineSpec { memory_bytes: 256 << 30, ..spec() }.validate().unwrap();
        let message = refused(|s| s.memory_bytes = 4 << 20).to_string();
        assert!(
            message.starts_with("memory of 4.0 MiB is invalid"),
            "sizes must be human-readable: {message}"
        );
        for cpus in [0, u32::MAX] {
            assert!(matches!(refused(|s| s.cpus = cpus), SpecError::Cpus { .. }), "{cpus}");
        }
        let forward = |host: &str, guest_port| PortForward { host: host.parse().unwrap(), guest_port };
        for forwards in [
            vec![forward("[::1]:80", 80)],
            vec![forward("127.0.0.1:80", 0)],
            vec![forward("127.0.0.1:80", 80), forward("127.0.0.1:80", 81)],
        ] {
            let error = refused(|s| s.forwards = forwards);
            assert!(matches!(error, SpecError::Forward { .. }), "{error}");
        }
        let many = vec![forward("127.0.0.1:0", 80); limits::FORWARDS_MAX + 1];
        assert!(matches!(refused(|s| s.forwards = many), SpecError::Forwards { .. }));
    }
}
