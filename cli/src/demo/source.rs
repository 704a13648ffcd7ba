//! What runs the demo's service: a prepared guest, a guest built from this machine's kernel, or a plain process.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use sustain_node::config::{CommandConfig, DriverKind, ServiceConfig};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_vmdriver::KERNEL_ARGS_DEFAULT;

use super::initramfs::{self, LIBRARIES};
use super::kernel::Kernel;
use crate::guest::boot_files;

const QEMU: &str = "qemu-system-x86_64";

/// The programs of the command driver. `snapctl` is a link beside them.
const PROGRAMS: [(&str, &str); 4] = [
    ("start", r#"exec "${0%/*}/snapctl" demo-counter "$SUSTAIN_LISTEN" "$SUSTAIN_STATE/count""#),
    ("snapshot", r#"cat "$SUSTAIN_STATE/count" >"$SUSTAIN_SNAPSHOT/count""#),
    ("restore", r#"cat "$SUSTAIN_SNAPSHOT/count" >"$SUSTAIN_STATE/count""#),
    ("alive", r#"test -s "$SUSTAIN_STATE/count""#),
];

/// The origin of the service.
pub(crate) enum Source {
    /// A directory with `vmlinuz` and `initramfs.cpio.gz`.
    Directory(PathBuf),
    /// This machine's kernel, with this program as the guest's only process.
    Kernel(Kernel),
    /// No VM.
    Process {
        /// The reason, for the user.
        why: String,
    },
}

impl Source {
    /// A VM if this machine has what it needs, and otherwise a process.
    pub(crate) fn of_this_host() -> Self {
        let has_qemu = std::env::var_os("SUSTAIN_QEMU").is_some() || which::which(QEMU).is_ok();
        if !has_qemu {
            return Self::Process { why: format!("{QEMU} is not installed") };
        }
        match Kernel::find(Path::new("/"), &rustix::system::uname().release().to_string_lossy()) {
            Some(kernel) => Self::Kernel(kernel),
            None => Self::Process { why: "/boot has no readable kernel with virtio drivers".to_owned() },
        }
    }

    pub(super) const fn is_vm(&self) -> bool {
        !matches!(self, Self::Process { .. })
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::Directory(path) => format!("the service runs in a VM that boots from {}", path.display()),
            Self::Kernel(kernel) => format!("the service runs in a VM that boots {}", kernel.image.display()),
            Self::Process { why } => format!("the service runs as a plain process, without a VM: {why}"),
        }
    }

    /// Writes the service's files, if it has none yet, to `directory`.
    pub(super) fn prepare(&self, directory: &Path) -> Result<(), Failure> {
        let prepare = || match self {
            Self::Directory(_) => Ok(()),
            Self::Kernel(kernel) => {
                let file = File::create(directory.join("initramfs"))?;
                initramfs::write(file, &std::env::current_exe()?, &kernel.modules)
            }
            Self::Process { .. } => write_programs(directory),
        };
        prepare().map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot prepare the demo's service: {error}"))
        })
    }

    /// Makes `service` run from the files that were prepared in `directory`.
    pub(super) fn configure(&self, service: &mut ServiceConfig, directory: &Path) -> Result<(), Failure> {
        let port = service.forwards.first().map_or(0, |forward| forward.guest_port.get());
        match (self, &mut service.vm) {
            (Self::Directory(path), Some(vm)) => boot_files(vm, path)?,
            (Self::Kernel(kernel), Some(vm)) => {
                vm.kernel = Some(kernel.image.clone());
                vm.initramfs = Some(directory.join("initramfs"));
                // The kernel passes unknown assignments to /init as its environment, and what follows `--` as its
                // arguments. `rdinit=` discards the unknown words before it, which would be arguments too.
                let init =
                    format!("rdinit=/init LD_LIBRARY_PATH=/{LIBRARIES} -- demo-counter 0.0.0.0:{port}");
                vm.kernel_args = Some(format!("{KERNEL_ARGS_DEFAULT} {init}"));
            }
            _ => {
                (service.driver, service.vm) = (DriverKind::Command, None);
                service.command = Some(CommandConfig {
                    folder: directory.to_owned(),
                    snapshot_timeout: CommandConfig::default_snapshot_timeout(),
                    start_timeout: CommandConfig::default_start_timeout(),
                });
            }
        }
        Ok(())
    }
}

fn write_programs(directory: &Path) -> io::Result<()> {
    for (name, script) in PROGRAMS {
        fs::write(directory.join(name), format!("#!/bin/sh\n{script}\n"))?;
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755))?;
    }
    std::os::unix::fs::symlink(std::env::current_exe()?, directory.join("snapctl"))
}
