//! The example guest that `init` and `demo` configure as a service.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use clap::Args;
use sustain_node::config::{Bytes, Duration, VmConfig};
use sustain_node::limits::REBASE_POSTPONED_MAX;
use sustain_node::operations::Failure;
use sustain_node::{PlannedService, exit};
use sustain_proto::ServiceName;

/// Options of the service that runs in the guest.
#[derive(Debug, Clone, Args)]
pub(crate) struct GuestArgs {
    /// Service name
    #[arg(long, default_value = "counter")]
    pub(crate) service: ServiceName,

    /// Time between snapshots
    #[arg(long, default_value = "1s")]
    interval: Duration,

    /// Number of node losses that a durable snapshot survives, besides the primary
    #[arg(long, default_value_t = 1)]
    pub(crate) tolerance: u32,

    /// Rebase after this many snapshots, dropping the older ones
    #[arg(long, default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(REBASE_POSTPONED_MAX)))]
    rebase_after: u32,

    /// Guest memory
    #[arg(long, default_value = "256MiB")]
    memory: Bytes,

    /// TCP port of the service inside the guest
    #[arg(long, default_value = "8080")]
    guest_port: NonZeroU16,
}

/// Describes the service for every node's configuration. Its VM has no kernel yet.
pub(crate) fn planned_service(guest: &GuestArgs, listen: Vec<SocketAddr>) -> PlannedService {
    PlannedService {
        name: guest.service.clone(),
        interval: guest.interval,
        tolerance: guest.tolerance,
        rebase_after: guest.rebase_after,
        listen,
        vm: VmConfig {
            memory: guest.memory,
            cpus: 1,
            kernel: None,
            initramfs: None,
            kernel_args: None,
            outbound: false,
            disk: None,
            accel: sustain_vmdriver::Accel::Auto,
        },
        guest_port: guest.guest_port,
    }
}

/// Makes a VM boot the guest in `directory`.
pub(crate) fn boot_files(vm: &mut VmConfig, directory: &Path) -> Result<(), Failure> {
    let file = |name: &str| -> Result<PathBuf, Failure> {
        let path = directory.join(name);
        let missing = |error| {
            Failure::new(exit::FAILURE, format!("guest not found: {}: {error}", path.display())).with_hint(
                "run `make setup` to build one in target/guest, or name another directory with --guest",
            )
        };
        std::fs::metadata(&path).map_err(missing)?;
        std::path::absolute(&path).map_err(missing)
    };
    vm.kernel = Some(file("vmlinuz")?);
    vm.initramfs = Some(file("initramfs.cpio.gz")?);
    Ok(())
}
