//! The options that define a service, and their translation into each node's configuration.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Component, Path, PathBuf};

use clap::Args;
use sustain_node::config::{
    Bytes, ClientAddresses, CommandConfig, Config, DriverKind, DurabilityMode, Duration, ForwardConfig,
    MergeConfig, ProbeConfig, ServiceConfig, ServiceSettings, ServiceSpec, ServiceType, VmConfig,
};
use sustain_node::operations::{Failure, is_process_relative};
use sustain_node::{default_service, exit};
use sustain_proto::ServiceName;
use sustain_proto::address::is_placeholder;
use sustain_proto::human::quoted_path;
use sustain_vmdriver::Accel;

use super::clients::ClientArgs;
use super::forward::{self, ForwardArg};

/// The definition of a service.
#[derive(Debug, Clone, Args)]
pub(crate) struct DefinitionArgs {
    /// Initial disk image of the VM; never modified
    #[arg(long, value_name = "FILE")]
    disk: Option<PathBuf>,

    /// Kernel to boot [default: boot from the disk]
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,

    /// Initial RAM file system for the kernel
    #[arg(long, value_name = "FILE", requires = "kernel")]
    initramfs: Option<PathBuf>,

    /// Kernel command line
    #[arg(long, value_name = "TEXT", requires = "kernel")]
    kernel_args: Option<String>,

    /// Directory of programs that run the service instead of a VM (docs/reference/command-driver.md)
    #[arg(long, value_name = "DIR", conflicts_with_all = ["disk", "kernel"])]
    command_dir: Option<PathBuf>,

    /// Memory of the VM, such as 512M, 2GiB or 1T
    #[arg(long, value_name = "SIZE", default_value = "512MiB")]
    memory: Bytes,

    /// Number of virtual CPUs
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    cpus: u32,

    /// Forward a port: PORT, HOST:GUEST or ADDRESS:HOST:GUEST, with /udp for UDP (can be repeated)
    ///
    /// ADDRESS defaults to the node's address, and for a created service to its `service-address`, normally all
    /// addresses. Nodes that share an address use HOST, HOST + 1 and so on. UDP needs a VM. HOST and GUEST may be
    /// ranges of equal length, such as 6000-6009.
    #[arg(long = "forward", value_name = "[HOST:]GUEST")]
    forwards: Vec<ForwardArg>,

    #[command(flatten)]
    clients: ClientArgs,

    /// Allow the VM to open connections, for example to send mail
    ///
    /// The VM then reaches the Internet, and its node's own ports or LAN only where `allow` has `outbound-host` or
    /// `outbound-lan`.
    #[arg(long, conflicts_with = "command_dir")]
    outbound: bool,

    /// What a failover keeps: sync, disk or async
    ///
    /// With sync, a failover loses no write that a client saw acknowledged. With disk, it boots the guest, and keeps
    /// what that had synced to its disk. Both need a majority of the nodes. With async, it loses the most recent
    /// writes. The default is sync, unless another option rules it out. See docs/guide/durability.md.
    #[arg(long, value_name = "MODE")]
    pub(super) durability: Option<DurabilityMode>,

    /// Time between snapshots, which with async determines how much work a failure can lose [default: 5s; with async,
    /// 1s]
    #[arg(long)]
    interval: Option<Duration>,

    /// Number of node losses that a durable snapshot survives, besides the primary [default: 1]
    ///
    /// For a created service the default falls to 0 while only two nodes are reachable. With sync or disk, it
    /// applies only to snapshots: replies wait for a majority of the voters, whatever its value.
    #[arg(long, value_name = "N")]
    tolerance: Option<u32>,

    /// Behaviour during a network partition: 0, 1, 2, 3 or `cannot`
    ///
    /// `snapctl service check` explains the chosen type. See docs/guide/types.md.
    #[arg(long = "type", value_name = "TYPE", default_value = "1")]
    kind: ServiceType,

    /// Program that merges two branches after a partition
    ///
    /// A path in the guest, or on this machine with --command-dir. See docs/guide/merging.md.
    #[arg(long, value_name = "PROGRAM")]
    merge_helper: Option<String>,

    /// Health check: `tcp`, `http:/PATH`, `banner:TEXT` or `command:/PROGRAM`
    ///
    /// Runs every 5 s against the first port. If nobody gets an answer, another node takes over. `banner` expects the
    /// service to send TEXT first. See docs/config.toml.
    #[arg(long, value_name = "PROBE")]
    probe: Option<ProbeConfig>,

    /// Run a drill on each standby at this interval, such as 7d [default: never]
    #[arg(long, value_name = "TIME")]
    drill_every: Option<Duration>,

    /// Accelerator: kvm, tcg (emulation), or auto to use KVM if it works
    #[arg(long, default_value = "auto", value_parser = accel)]
    accel: Accel,

    /// File with the service's own secret, mode 0600 [default: derive the key from the cluster secret]
    ///
    /// A node without the file stores the service's snapshots but cannot read them. `snapctl key change` and `snapctl
    /// key export` create such files.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,

    /// Node that first starts the service [default: the node of the first --config; for `service create`, this node]
    ///
    /// `service create` starts the service on this node, and then moves it to NODE.
    #[arg(long, value_name = "NODE")]
    first_server: Option<String>,
}

pub(super) fn accel(text: &str) -> Result<Accel, String> {
    let known = [Accel::Auto, Accel::Kvm, Accel::Tcg].into_iter().find(|accel| accel.as_str() == text);
    known.ok_or_else(|| "expected kvm, tcg or auto".to_owned())
}

impl DefinitionArgs {
    /// Whether the options name anything to run.
    pub(super) fn is_given(&self) -> bool {
        self.disk.is_some() || self.kernel.is_some() || self.command_dir.is_some()
    }

    /// Builds the service for each of the configurations.
    pub(super) fn services(
        &self,
        name: &ServiceName,
        configs: &[(PathBuf, Config)],
    ) -> Result<Vec<ServiceSettings>, Failure> {
        if !self.is_given() {
            return Err(Failure::new(exit::USAGE, "nothing to run").with_hint(
                "name a disk image with --disk, a kernel with --kernel, or your own programs with --command-dir",
            ));
        }
        let first = configs.first().map(|(_, config)| config.name.clone());
        let first_server = self.first_server.clone().or(first).unwrap_or_default();
        let mut services = Vec::new();
        for (path, config) in configs {
            let own = config.own().ok_or_else(|| {
                Failure::new(exit::FAILURE, format!("{} does not list its own node", path.display()))
            })?;
            // Behind a router, the node's address is not this machine's, and other machines share it.
            let is_translated = config.listen.is_some() && !sustain_gossip::is_local(own.address.ip());
            let listen = config.listen.filter(|listen| is_translated || listen.ip() == Ipv6Addr::UNSPECIFIED);
            let address = Some(listen.unwrap_or(own.address).ip()).filter(|ip| !is_placeholder(*ip));
            let address = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            // As in `init`, nodes that share an address use consecutive ports. The result does not depend on which
            // configurations were given, or on their order.
            let others = config.nodes.iter().take_while(|node| node.name != own.name);
            let before =
                others.filter(|node| !is_translated && node.address.ip() == own.address.ip()).count();
            let forwards = self.forwards.iter().map(|forward| forward.at(address, before));
            let (tcp, udp) = forward::by_protocol(&forwards.collect::<Result<Vec<_>, _>>()?);
            let mut service =
                ServiceSettings::from(self.service(name, first_server.clone(), tcp, absolute)?);
            service.options.udp_forwards = udp;
            service.options.durability = self.durability;
            self.clients.apply(&mut service)?;
            services.push(service);
        }
        Ok(services)
    }

    /// Builds the settings of a created service. Its boot files keep the paths that were given.
    pub(super) fn created(
        &self,
        name: &ServiceName,
        has_other_source: bool,
    ) -> Result<ServiceSettings, Failure> {
        if !self.is_given() && !has_other_source {
            return Err(Failure::new(exit::USAGE, "nothing to run").with_hint(
                "name a Compose file with --compose, a disk image with --disk, an installer with --iso, a kernel with \
                 --kernel, or your own programs with --command-dir",
            ));
        }
        if self.secret_file.is_some() {
            return Err(Failure::new(exit::USAGE, "--secret-file does not apply to a created service").with_hint(
                "it gets a random key of its own, which reaches every node that has the cluster secret; `snapctl \
                 service add` keeps a service's key off some of those nodes",
            ));
        }
        let (tcp, udp) = forward::by_protocol(&self.forwards);
        let mut spec = ServiceSpec::new(self.service(name, String::new(), tcp, |path| Ok(path.to_owned()))?);
        spec.adapts_tolerance = self.tolerance.is_none();
        spec.options.udp_forwards = udp;
        spec.options.client_addresses = spec.service.vm.is_some().then_some(ClientAddresses::Real);
        let mut service = spec.settings();
        self.clients.apply(&mut service)?;
        Ok(service)
    }

    pub(super) fn interval_for(&self, mode: DurabilityMode) -> Duration {
        self.interval.unwrap_or(mode.default_interval())
    }

    /// The keys that `service add` leaves out of the file, so that they get the service's defaults.
    pub(super) fn omitted_keys(&self) -> Vec<&'static str> {
        let mut keys = vec!["keep-hourly", "keep-daily"];
        if self.interval.is_none() && self.durability.is_none() {
            keys.push("interval");
        }
        keys
    }

    pub(super) fn first_server(&self) -> Option<&str> {
        self.first_server.as_deref()
    }

    fn service(
        &self,
        name: &ServiceName,
        first_server: String,
        forwards: Vec<ForwardConfig>,
        boot_file: fn(&Path) -> Result<PathBuf, Failure>,
    ) -> Result<ServiceConfig, Failure> {
        let command = self.command_dir.as_deref().map(absolute).transpose()?.map(|directory| CommandConfig {
            folder: directory,
            snapshot_timeout: CommandConfig::default_snapshot_timeout(),
            start_timeout: CommandConfig::default_start_timeout(),
        });
        let vm = match command {
            Some(_) => None,
            None => Some(VmConfig {
                memory: self.memory,
                cpus: self.cpus,
                kernel: self.kernel.as_deref().map(boot_file).transpose()?,
                initramfs: self.initramfs.as_deref().map(boot_file).transpose()?,
                kernel_args: self.kernel_args.clone(),
                disk: self.disk.as_deref().map(boot_file).transpose()?,
                accel: self.accel,
                outbound: self.outbound,
            }),
        };
        let merge =
            self.merge_helper.as_deref().map(|helper| merge_config(helper, command.is_some())).transpose()?;
        Ok(ServiceConfig {
            kind: self.kind,
            secret_file: self.secret_file.as_deref().map(absolute).transpose()?,
            interval: self.interval_for(self.durability.unwrap_or_default()),
            tolerance: self.tolerance.unwrap_or(ServiceConfig::default_tolerance()),
            drill_every: self.drill_every,
            driver: if command.is_some() { DriverKind::Command } else { DriverKind::Qemu },
            forwards,
            vm,
            command,
            merge,
            probe: self.probe.clone(),
            ..default_service(name.clone(), first_server)
        })
    }
}

/// A merge helper. One that runs on the host is found by its absolute path.
pub(super) fn merge_config(helper: &str, is_on_host: bool) -> Result<MergeConfig, Failure> {
    let is_path = is_on_host && helper.contains('/');
    let helper = if is_path { absolute(Path::new(helper))?.display().to_string() } else { helper.to_owned() };
    Ok(MergeConfig { helper, timeout: MergeConfig::default_timeout() })
}

/// Returns an absolute path without `..`, to keep the configuration readable.
pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    crate::tilde::check(path)?;
    let full = std::path::absolute(path)
        .map_err(|error| Failure::new(exit::USAGE, format!("{}: {error}", path.display())))?;
    if is_process_relative(&full) {
        return Err(Failure::new(
            exit::USAGE,
            format!("{} names a different file in each process", path.display()),
        )
        .with_hint("give the file's real path: the daemon opens it later"));
    }
    let mut plain = PathBuf::new();
    for part in full.components() {
        if part == Component::ParentDir {
            // `..` after a symlink is the parent of its target. A missing directory is not a symlink.
            plain = plain.canonicalize().unwrap_or(plain);
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    if plain.to_str().is_none() {
        return Err(Failure::new(exit::USAGE, format!("the path {} is not UTF-8", quoted_path(&plain)))
            .with_hint(
                "a service's settings are text: rename the file, or name it through a symbolic link",
            ));
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_vm_has_real_addresses_by_default() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            definition: DefinitionArgs,
        }
        let stored = |words: &str| {
            let line: Line = clap::Parser::parse_from(format!("create {words}").split(' '));
            toml::to_string(&line.definition.created(&"a".parse().unwrap(), false).unwrap().options).unwrap()
        };
        assert_eq!(stored("--disk d"), "client-addresses = \"real\"\n");
        let hidden = stored("--disk d --client-addresses hidden --max-connections 10000");
        assert_eq!(hidden, "client-addresses = \"hidden\"\n");
        assert_eq!(stored("--command-dir /"), "");
    }

    #[test]
    fn memory_accepts_short_units() {
        let memory = |text: &str| text.parse::<Bytes>();
        assert_eq!(memory("512M").unwrap().get(), 512 << 20);
        assert_eq!(memory("2GiB").unwrap().get(), 2 << 30);
        assert_eq!(memory("1T").unwrap().get(), 1 << 40);
        assert!(memory("512").is_err() && memory("0M").is_err());
    }

    #[test]
    fn parent_components_are_resolved() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("far/away")).unwrap();
        std::os::unix::fs::symlink(root.join("far/away"), root.join("link")).unwrap();
        let plain = |path: &str| absolute(&root.join(path)).unwrap();
        assert_eq!(plain("a/../b.qcow2"), root.join("b.qcow2"));
        assert_eq!(plain("link/../c"), root.join("far/c"), "`..` follows the symlink");
        assert_eq!(plain("link/c"), root.join("link/c"), "other symlinks are preserved");
        assert_eq!(absolute(Path::new("/../../x")).unwrap(), Path::new("/x"));
    }
}
