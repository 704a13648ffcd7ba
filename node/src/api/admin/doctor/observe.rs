//! Collects the facts that any process on the machine can observe.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use procfs::{Current, Meminfo};
use rustix::fs::StatVfsMountFlags;
use sustain_base::error_chain;
use sustain_gossip::{KeyError, NodeKey};
use sustain_proto::ServiceName;
use sustain_proto::wire::Hardware;
use sustain_vmdriver::limits::MEMORY_BYTES_MIN;
use sustain_vmdriver::{
    Accel, CPU_DEFAULT, CheckError, DiskSpec, KvmState, MachineSpec, QemuDriver, VmDriver, find_ovmf,
    kvm_state,
};

use super::facts::{Account, Facts, Keys, Qemu, Service, ServiceState, Space, Volume};
use super::ports;
use crate::config::drivers::{driver_of, machine_of};
use crate::config::{Config, ResolvedService, SecretError, lacks_secret};
use crate::service::{RestoreProof, with_running_hardware};

/// The user and the directory of a node that the package installs.
const INSTALLED_USER: &str = "sustain";
const INSTALLED_DIRECTORY: &str = "/var/lib/sustain";

/// Entries of a directory whose owner is checked.
const ENTRIES_CHECKED_MAX: usize = 1_000;

/// A service, and what the caller knows about it.
pub(super) struct Known {
    pub(super) settings: ResolvedService,
    pub(super) has_key: bool,
    pub(super) runs_here: bool,
    /// How to give the consent that it needs on this node, if that is missing.
    pub(super) consent_remedy: Option<String>,
    /// The hardware of the primary's VM, and whether this node has loaded that.
    pub(super) hardware: Option<Hardware>,
    pub(super) proof: Option<RestoreProof>,
}

/// The facts about a node that is not running, or about a machine without one.
pub(super) fn stopped(node: Option<&Config>) -> Facts {
    let known = |settings: ResolvedService| {
        let has_key = node.is_some_and(|node| lacks_secret(node, &settings).is_none());
        Known { settings, has_key, runs_here: false, consent_remedy: None, hardware: None, proof: None }
    };
    let services = node.iter().flat_map(|node| node.file_services()).map(|it| known(it.resolve())).collect();
    let mut facts = host(node, services, None);
    // The daemon runs as the owner of its key.
    let user = match node {
        Some(node) => node.key_file.metadata().ok().map(|found| found.uid().to_string()),
        None => rustix::process::geteuid().is_root().then(|| INSTALLED_USER.to_owned()),
    };
    let Some((name, account)) = user.and_then(|user| account_of(&user)) else { return facts };
    facts.user = name;
    facts.foreign_file = node.and_then(|node| foreign_file(node, account.uid));
    if let (Ok(qemu), Ok(device)) = (&mut facts.qemu, fs::metadata("/dev/kvm")) {
        let is_other_user = account.uid != rustix::process::geteuid().as_raw();
        if is_other_user
            && qemu.kvm == KvmState::Works
            && !account.may_use(device.mode(), device.uid(), device.gid())
        {
            qemu.kvm = KvmState::Denied;
        }
    }
    facts
}

/// The facts as this process sees them. A running node passes its driver for VMs.
pub(super) fn host(
    config: Option<&Config>,
    services: Vec<Known>,
    driver: Option<Arc<dyn VmDriver>>,
) -> Facts {
    let is_running = driver.is_some();
    let driver = driver.unwrap_or_else(|| Arc::new(QemuDriver::default()));
    let uid = rustix::process::geteuid().as_raw();
    let settings: Vec<ResolvedService> = services.iter().map(|known| known.settings.clone()).collect();
    let vms =
        || services.iter().filter(|known| known.has_key).filter(|known| known.settings.command.is_none());
    let is_storage_only = config.is_some_and(|config| config.secret_file.is_none())
        && !services.iter().any(|known| known.has_key);
    let standby_memory = vms()
        .filter(|known| !known.runs_here)
        .map(|known| QemuDriver::new().memory_needed(&machine_of(&known.settings)));
    let (qemu, memory_available_bytes) = qemu();
    let mut volumes = match config {
        Some(config) => vec![volume(&config.store), volume(&config.run)],
        None => vec![volume(Path::new(INSTALLED_DIRECTORY))],
    };
    volumes.dedup_by_key(|(device, _)| *device);
    Facts {
        user: account_of(&uid.to_string()).map_or_else(|| uid.to_string(), |(name, _)| name),
        is_running,
        architecture: std::env::consts::ARCH,
        needs_qemu: vms().next().is_some() || (services.is_empty() && !is_storage_only),
        qemu,
        qemu_img: first_line("qemu-img", &["--version"]),
        ovmf: find_ovmf().map(|ovmf| ovmf.code).map_err(|error| error_chain(&error)),
        memory_available_bytes: memory_available_bytes.or_else(memory_of_host),
        standby_memory_bytes: standby_memory.fold(0, u64::saturating_add),
        memory_shortage: None,
        volumes: volumes.into_iter().map(|(_, volume)| volume).collect(),
        ports: config.map(|config| ports::observe(config, &settings, is_running)).unwrap_or_default(),
        keys: config.map(|config| keys(config, is_storage_only)),
        foreign_file: config.filter(|_| is_running).and_then(|config| foreign_file(config, uid)),
        services: services.into_iter().map(|known| service(known, &driver)).collect(),
        problems: Vec::new(),
        peers: None,
        relay_warnings: Vec::new(),
    }
}

/// Checks the smallest VM. Also returns the available memory, which respects the process's cgroup.
fn qemu() -> (Result<Qemu, String>, Option<u64>) {
    let Ok(name) = ServiceName::new("doctor") else { return (Err("the probe has no name".to_owned()), None) };
    let mut spec = MachineSpec::new(name);
    // The check concerns a restore, which reads no image.
    spec.disk = Some(DiskSpec { image: "/dev/null".into() });
    spec.memory_bytes = MEMORY_BYTES_MIN;
    spec.accel = Accel::Tcg;
    match QemuDriver::default().check(&spec) {
        Ok(report) => {
            let kvm = kvm_state(&report.qemu, CPU_DEFAULT);
            let qemu =
                Qemu { path: report.qemu, version: report.qemu_version, kvm, tracking: report.tracking };
            (Ok(qemu), Some(report.memory_available_bytes))
        }
        Err(CheckError::Memory { available_bytes, .. }) => {
            (Err("too little memory is available to start any VM".to_owned()), Some(available_bytes))
        }
        Err(error) => (Err(error_chain(&error)), None),
    }
}

fn memory_of_host() -> Option<u64> {
    Meminfo::current().ok()?.mem_available
}

fn first_line(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    match output.map_err(|error| error.to_string())? {
        output if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
        }
        output => Err(output.status.to_string()),
    }
}

/// Looks up a user by name or number, and returns the name too.
fn account_of(user: &str) -> Option<(String, Account)> {
    let id = |option| first_line("id", &[option, user]).ok();
    let groups = id("-G")?.split_whitespace().filter_map(|group| group.parse().ok()).collect();
    Some((id("-un")?, Account { uid: id("-u")?.parse().ok()?, groups }))
}

/// The file system on which a directory is or will be, and its device number.
fn volume(path: &Path) -> (Option<u64>, Volume) {
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."));
    let space = rustix::fs::statvfs(existing).map_err(|error| error.to_string()).map(|found| Space {
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
    });
    let device = existing.metadata().ok().map(|found| found.dev());
    (device, Volume { path: path.to_owned(), space, store_bytes: 0, trouble: None })
}

fn keys(config: &Config, is_storage_only: bool) -> Keys {
    match NodeKey::load(&config.key_file) {
        Ok(key) if config.own().is_some_and(|own| own.id == key.node_id()) => {}
        Ok(_) => {
            return Keys::Unusable(format!(
                "{} is not the key of {}",
                config.key_file.display(),
                config.name
            ));
        }
        Err(KeyError::Mode { path, .. }) => return Keys::Exposed(path),
        Err(error) => return Keys::Unusable(error_chain(&error)),
    }
    match config.cluster_keys() {
        Ok(_) => Keys::Usable { is_storage_only },
        Err(SecretError::Mode { path, .. }) => Keys::Exposed(path),
        Err(error) => Keys::Unusable(error_chain(&error)),
    }
}

/// Looks for what a command run as another user has left in the node's directories.
fn foreign_file(config: &Config, uid: u32) -> Option<(PathBuf, PathBuf)> {
    let roster = config.roster_file();
    let mut roots =
        [&config.store, &config.run, &roster].into_iter().chain(&config.secret_file).filter(|_| uid != 0);
    roots.find_map(|root| {
        let entries = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut paths = std::iter::once(root.clone()).chain(entries.take(ENTRIES_CHECKED_MAX));
        let is_foreign = |path: &PathBuf| {
            // Any file system's root directory may have this one. A directory open to others is shared on purpose.
            !path.ends_with("lost+found")
                && path.metadata().is_ok_and(|it| it.uid() != uid && it.mode() & 0o022 == 0)
        };
        paths.find(is_foreign).map(|path| (path, root.clone()))
    })
}

fn service(known: Known, vms: &Arc<dyn VmDriver>) -> Service {
    let Known { settings, has_key, runs_here, consent_remedy, hardware, proof } = known;
    let state = if runs_here {
        ServiceState::RunsHere
    } else if let Some(remedy) = consent_remedy {
        // The check below may run one of the service's programs.
        ServiceState::LacksConsent(remedy)
    } else if has_key {
        let spec = with_running_hardware(&machine_of(&settings), hardware);
        match driver_of(&settings, vms).check(&spec) {
            Ok(_) => match proof {
                None => ServiceState::CanRun,
                Some(RestoreProof::Pending) => ServiceState::Unproven,
                Some(RestoreProof::Passed(program)) => ServiceState::Proven(program),
                Some(RestoreProof::Failed(why)) => ServiceState::Refused(why),
            },
            Err(error @ CheckError::Memory { .. }) => ServiceState::LacksMemory(error_chain(&error)),
            Err(error) => ServiceState::CannotRun(error_chain(&error)),
        }
    } else {
        ServiceState::LacksKey
    };
    Service { name: settings.name.clone(), state }
}
