//! Loads and validates a configuration.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sustain_proto::human::decode_text;
use sustain_proto::limits::HELD_MAX;
use sustain_vmdriver::limits::FORWARDS_MAX;

use super::DnsConfig;
use crate::limits::{IDLE_INTERVAL_MS, REBASE_POSTPONED_MAX};

use super::node::ServiceKeys;
use super::{Config, DriverKind, NodeConfig, ServiceSettings, VmConfig};

/// Maximum size of a configuration file. A thousand nodes need a fifth of it.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Minimum snapshot interval. Below this, the guest would hardly run between snapshots.
const INTERVAL_MS_MIN: u64 = 100;

/// An error from loading a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file has a syntax error, an unknown key or a value of the wrong type.
    #[error("{path} is not a valid node configuration")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The location and cause.
        source: Box<toml::de::Error>,
    },
    /// The values are inconsistent or out of range.
    #[error("{path}: {what}")]
    Check {
        /// The file.
        path: PathBuf,
        /// The problem.
        what: String,
    },
}

/// Reads a configuration file, makes its paths absolute and validates it.
///
/// # Errors
/// If the file is unreadable, has unknown keys or wrong types, or is inconsistent.
pub fn load(path: &Path) -> Result<Config, ConfigError> {
    let failed = |source| ConfigError::Read { path: path.to_owned(), source };
    let bytes = fs::metadata(path).map_err(failed)?.len();
    if bytes > CONFIG_BYTES_MAX {
        let what = format!("the file has {bytes} bytes; the limit is {CONFIG_BYTES_MAX}");
        return Err(ConfigError::Check { path: path.to_owned(), what });
    }
    let text = decode_text(&fs::read(path).map_err(failed)?)
        .map_err(|error| failed(io::Error::new(io::ErrorKind::InvalidData, error)))?;
    let path = std::path::absolute(path).map_err(failed)?;
    let mut settings = parse(&text, &path)?;
    settings.recall_defaults();
    Ok(settings)
}

/// Parses a configuration as if it had been read from `path`.
///
/// # Errors
/// As [`load`].
pub fn parse(text: &str, path: &Path) -> Result<Config, ConfigError> {
    let mut config = super::read::node(text)
        .map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })?;
    check(&config).map_err(|what| ConfigError::Check { path: path.to_owned(), what })?;
    let directory = path.parent().unwrap_or(Path::new("."));
    resolve_program(&mut config.notify, directory);
    for ServiceKeys { hardware: vm, .. } in config.service_keys.values_mut() {
        for file in [&mut vm.cloud_init_seed, &mut vm.iso].into_iter().flatten() {
            *file = directory.join(&*file);
        }
    }
    let own = [&mut config.key_file, &mut config.store, &mut config.admin_socket, &mut config.run];
    for file in own.into_iter().chain(&mut config.secret_file) {
        *file = directory.join(&*file);
    }
    for service in &mut config.services {
        resolve_program(&mut service.hook, directory);
        let files = service.vm.iter_mut().flat_map(|vm| [&mut vm.kernel, &mut vm.initramfs, &mut vm.disk]);
        let commands = service.command.iter_mut().map(|command| &mut command.folder);
        let probe = service.probe.iter_mut().filter_map(|probe| probe.command.as_mut());
        for file in files.flatten().chain(commands).chain(&mut service.secret_file).chain(probe) {
            *file = directory.join(&*file);
        }
    }
    Ok(config)
}

/// Makes a command's program absolute. A bare name is resolved through `PATH` instead.
fn resolve_program(command: &mut [String], directory: &Path) {
    if let Some(program) = command.first_mut().filter(|program| program.contains('/')) {
        *program = directory.join(&*program).to_string_lossy().into_owned();
    }
}

fn check(config: &Config) -> Result<(), String> {
    if config.own().is_none() {
        return Err(format!("`name` is `{}`, but no entry of `nodes` has that name", config.name));
    }
    for node in &config.nodes {
        node.details().check().map_err(|error| format!("node `{}`: {error}", node.name))?;
    }
    unique("name", config.nodes.iter().map(|node: &NodeConfig| node.name.as_str()))?;
    unique("id", config.nodes.iter().map(|node| node.id))?;
    unique("address", config.nodes.iter().map(|node| node.address))?;
    unique("service", config.services.iter().map(|service| service.name.as_str()))?;
    let forwards = config.services.iter().flat_map(|service| &service.forwards);
    unique("listen address", forwards.map(|forward| forward.listen))?;
    let timing = &config.timing;
    if timing.heartbeat_ms == 0 || timing.fresh_ms + timing.heartbeat_ms > timing.suspect_ms {
        return Err("`timing`: heartbeat-ms must not be 0, and fresh-ms must be less than suspect-ms by at \
                    least heartbeat-ms"
            .to_owned());
    }
    if config.is_witness() && (config.secret_file.is_some() || !config.services.is_empty()) {
        return Err(
            "the `domain` of this node makes it a witness, which has no `secret-file` and no services"
                .to_owned(),
        );
    }
    if config.secret_file.is_some() && !config.public_entry.is_empty() {
        return Err(
            "`public-entry` is for a witness or a storage-only node; a node with a `secret-file` opens \
                    all ports of its services"
                .to_owned(),
        );
    }
    if let Some(granted) = config.own().and_then(|own| sustain_gossip::entry_ports(&own.domain))
        && let Some(port) = config.public_entry.difference(&granted).next()
    {
        return Err(format!(
            "`public-entry` has port {port}, which the other nodes refuse; to add it, remove this node and invite \
                 it again"
        ));
    }
    super::addresses::check(config)?;
    config.overlay.check()?;
    config.share.check()?;
    config.dns.as_ref().map_or(Ok(()), DnsConfig::check)?;
    if config.notify.first().is_some_and(String::is_empty) {
        return Err("`notify`: the program's name is empty".to_owned());
    }
    for service in &config.file_services() {
        if !config.nodes.iter().any(|node| node.name == service.first_server) {
            let (name, first) = (&service.name, &service.first_server);
            return Err(format!("service `{name}`: first-server `{first}` is not a node"));
        }
        check_service(service).map_err(|what| format!("service `{}`: {what}", service.name))?;
    }
    super::clients::check_node(config)
}

pub(crate) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    if service.interval.as_millis() < INTERVAL_MS_MIN {
        return Err(format!("interval is under {INTERVAL_MS_MIN} ms"));
    }
    if service.options.idle_interval.is_some_and(|time| time.as_millis() > IDLE_INTERVAL_MS) {
        return Err(format!("idle-interval is over {} s", IDLE_INTERVAL_MS / 1_000));
    }
    if !(1..=REBASE_POSTPONED_MAX).contains(&service.rebase_after) {
        return Err(format!("rebase-after is not between 1 and {REBASE_POSTPONED_MAX}"));
    }
    if service.rebase_delta_percent == 0 || service.rebase_dead_percent == 0 {
        return Err("rebase-delta-percent and rebase-dead-percent must not be 0".to_owned());
    }
    let kept = service.resolve().retention().total();
    if kept as usize > HELD_MAX {
        return Err(format!("the keep-* settings are {kept} in all, at most {HELD_MAX} are allowed"));
    }
    if service.forwards.len() > FORWARDS_MAX {
        return Err(format!("{} forwards; at most {FORWARDS_MAX} are allowed", service.forwards.len()));
    }
    super::refusals::check_service(service)?;
    super::clients::check_service(service)?;
    super::hostnames::check_service(service)?;
    if let Some(probe) = &service.probe {
        if service.options.lan_mac.is_some() && probe.port.is_none() {
            return Err("the probe of a guest on the LAN needs --probe-port".to_owned());
        }
        probe.check(service.resolve().probe_port())?;
    }
    super::compose::check_service(service)?;
    match (service.driver, &service.vm, &service.command) {
        (DriverKind::Qemu, Some(vm), None) => check_vm(vm, service),
        (DriverKind::Command, None, Some(_)) => Ok(()),
        (DriverKind::Qemu, None, _) => Err("the driver `qemu` needs a table `vm`".to_owned()),
        (DriverKind::Qemu, ..) => Err("a table `command` is for `driver = \"command\"`".to_owned()),
        (DriverKind::Command, _, None) => Err("the driver `command` needs a table `command`".to_owned()),
        (DriverKind::Command, ..) => Err("a table `vm` is for `driver = \"qemu\"`".to_owned()),
    }
}

fn check_vm(vm: &VmConfig, service: &ServiceSettings) -> Result<(), String> {
    let hardware = &service.hardware;
    if vm.cpus == 0 {
        return Err("cpus must not be 0".to_owned());
    }
    if hardware.iso.is_some() && vm.disk.is_none() && hardware.disk_size.is_none() {
        return Err("an `iso` needs a `disk` or a `disk-size` to install to".to_owned());
    }
    if vm.kernel.is_some() {
        return Ok(());
    }
    // Once its ISO is ejected, a created service boots from the disk in its snapshots.
    let is_installed = service.is_created && hardware.disk_size.is_some();
    if vm.disk.is_none() && hardware.iso.is_none() && !is_installed {
        return Err("a VM boots from a `kernel` or from a `disk`, and has neither".to_owned());
    }
    if vm.initramfs.is_some() || vm.kernel_args.is_some() {
        return Err("initramfs and kernel-args require a `kernel`".to_owned());
    }
    Ok(())
}

fn unique<T: Ord>(what: &str, values: impl Iterator<Item = T>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for (position, value) in values.enumerate() {
        if !seen.insert(value) {
            return Err(format!("two entries have the same {what} (the second is number {})", position + 1));
        }
    }
    Ok(())
}
