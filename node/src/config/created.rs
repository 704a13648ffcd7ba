//! The settings in the definition of a created service, which are the same for all nodes, and their adaptation to one
//! node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sustain_vmdriver::{CPU_PORTABLE, KERNEL_ARGS_PORTABLE, MACHINE_DEFAULT};

use super::defaults::{KEEP_DAILY, KEEP_HOURLY};
use super::load::check_service;
use super::{
    Config, DurabilityMode, ResolvedService, ServiceConfig, ServiceOptions, ServiceSettings, VmOptions,
    extension,
};
use crate::limits;

/// A file that only the first boot of a created service reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BootFile {
    /// The kernel.
    Kernel,
    /// The initial RAM file system.
    Initramfs,
    /// The cloud-init seed.
    Seed,
    /// The ISO image.
    Iso,
    /// The disk image.
    Disk,
}

impl BootFile {
    /// Its name in the directory of a service's boot files.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::Initramfs => "initramfs",
            Self::Seed => "seed",
            Self::Iso => "iso",
            Self::Disk => "disk",
        }
    }
}

/// The settings of a created service.
///
/// Two kinds of value mean something else than in a configuration file. A listen address that is unspecified stands
/// for each node's `service-address`. The path of a boot file only records that the service was created with one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ServiceSpec {
    /// See [`ServiceSettings::adapts_tolerance`].
    pub adapts_tolerance: bool,
    /// See [`ServiceSettings::is_cpu_chosen`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cpu_chosen: bool,
    /// See [`ServiceSettings::config`].
    pub service: ServiceConfig,
    /// See [`ServiceSettings::options`].
    #[serde(default)]
    pub options: ServiceOptions,
    /// See [`ServiceSettings::hardware`].
    #[serde(default)]
    pub hardware: VmOptions,
}

/// The keys of a definition that release 0.4 lacks. They are in its [extension], so that such a node can still run the
/// service.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct NewerKeys {
    #[serde(skip_serializing_if = "Option::is_none")]
    public: Option<bool>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_cpu_chosen: bool,
}

impl ServiceSpec {
    /// Adds the defaults of created services to `service`. They are stored, so that no upgrade changes them.
    #[must_use]
    pub fn new(mut service: ServiceConfig) -> Self {
        (service.keep_hourly, service.keep_daily) = (KEEP_HOURLY, KEEP_DAILY);
        service.rebase_after = limits::REBASE_AFTER_CREATED;
        let mut hardware = VmOptions::default();
        if let Some(vm) = &mut service.vm {
            hardware.cpu = Some(CPU_PORTABLE.to_owned());
            hardware.machine = Some(MACHINE_DEFAULT.to_owned());
            if vm.kernel.is_some() {
                vm.kernel_args.get_or_insert_with(|| KERNEL_ARGS_PORTABLE.to_owned());
            }
        }
        Self {
            adapts_tolerance: true,
            is_cpu_chosen: false,
            service,
            options: ServiceOptions::default(),
            hardware,
        }
    }

    /// Parses and validates the settings of a definition.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let invalid = |error: toml::de::Error| error.message().to_owned();
        let mut spec: Self = toml::from_str(text).map_err(invalid)?;
        let newer: NewerKeys = toml::from_str(&extension::unwrap(text)).map_err(invalid)?;
        spec.options.public = newer.public.or(spec.options.public);
        spec.is_cpu_chosen |= newer.is_cpu_chosen;
        spec.check().map(|()| spec)
    }

    /// The text for a definition.
    pub(crate) fn to_text(&self) -> Result<String, String> {
        let mut older = self.clone();
        let newer = NewerKeys {
            public: older.options.public.take(),
            is_cpu_chosen: std::mem::take(&mut older.is_cpu_chosen),
        };
        let newer = toml::to_string(&newer).map_err(|error| error.to_string())?;
        let older = toml::to_string(&older).map_err(|error| error.to_string())?;
        Ok(extension::wrap(&newer) + &older)
    }

    /// Performs the checks that do not depend on a node.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (settings, service) = (self.settings(), &self.service);
        for (position, forward) in service.forwards.iter().enumerate() {
            let earlier = &service.forwards[..position];
            if earlier.iter().any(|other| overlap(other.listen, forward.listen)) {
                return Err(format!("host port {} is used twice", forward.listen.port()));
            }
        }
        check_service(&settings)?;
        if service.secret_file.is_some() {
            return Err("a created service has no secret file: its key is part of its definition".to_owned());
        }
        if service.vm.is_some() {
            settings.machine().validate().map_err(|error| error.to_string())?;
        } else if self.hardware != VmOptions::default() {
            return Err("a service of the command driver has no virtual hardware".to_owned());
        }
        let probe = service.probe.as_ref().and_then(|probe| probe.command.as_deref());
        let folder = service.command.as_ref().map(|command| command.folder.as_path());
        let hook = service.hook.first().filter(|program| program.contains('/')).map(Path::new);
        match [probe, folder, hook].into_iter().flatten().find(|path| path.is_relative()) {
            Some(path) => Err(format!("{} is not an absolute path", path.display())),
            None => Ok(()),
        }
    }

    /// Sets the durability mode. An interval that has the default of the previous mode gets that of the new one.
    pub fn set_durability(&mut self, mode: DurabilityMode) {
        if self.service.interval == self.options.durability.unwrap_or_default().default_interval() {
            self.service.interval = mode.default_interval();
        }
        self.options.durability = Some(mode);
    }

    /// The settings, without any node's addresses and paths.
    #[must_use]
    pub fn settings(&self) -> ServiceSettings {
        let Self { adapts_tolerance, is_cpu_chosen, service, options, hardware } = self.clone();
        ServiceSettings {
            options,
            hardware,
            is_created: true,
            adapts_tolerance,
            is_cpu_chosen,
            ..service.into()
        }
    }

    /// The boot files that the service has, each with the path that records it.
    pub fn boot_files(&mut self) -> Vec<(BootFile, &mut PathBuf)> {
        let Some(vm) = &mut self.service.vm else { return Vec::new() };
        let all = [
            (BootFile::Kernel, &mut vm.kernel),
            (BootFile::Initramfs, &mut vm.initramfs),
            (BootFile::Seed, &mut self.hardware.cloud_init_seed),
            (BootFile::Iso, &mut self.hardware.iso),
            (BootFile::Disk, &mut vm.disk),
        ];
        all.into_iter().filter_map(|(file, path)| Some((file, path.as_mut()?))).collect()
    }

    /// The settings on one node, which has or had the service's boot files in `boot_directory`.
    pub(crate) fn on(&self, node: &Config, boot_directory: &Path) -> ServiceSettings {
        let mut spec = self.clone();
        for (file, path) in spec.boot_files() {
            *path = boot_directory.join(file.as_str());
        }
        spec.shown_on(node)
    }

    /// The same with the recorded names of the boot files, which are text, unlike a node's paths.
    pub(crate) fn shown_on(&self, node: &Config) -> ServiceSettings {
        let (mut spec, offset) = (self.clone(), port_offset(node));
        let tcp = spec.service.forwards.iter_mut().map(|forward| &mut forward.listen);
        for listen in tcp.chain(spec.options.udp_forwards.iter_mut().map(|forward| &mut forward.listen)) {
            if listen.ip().is_unspecified() {
                listen.set_ip(node.service_address());
            }
            listen.set_port(listen.port().saturating_add(offset));
        }
        let shared = super::hostnames::shared_ports(&self.settings());
        spec.options.shared_ports = shared.iter().map(|port| port.saturating_add(offset)).collect();
        let lan_interface = if spec.options.lan_mac.is_some() { node.lan_interface.clone() } else { None };
        ServiceSettings { reach: node.reach(), lan_interface, ..spec.settings() }
    }

    /// Applies the defaults, but no node's addresses and paths.
    pub(crate) fn resolve(&self) -> ResolvedService {
        self.settings().resolve()
    }

    /// The settings that differ from `old` and that the guest sees only after a restart.
    #[must_use]
    pub fn hardware_changes(&self, old: &Self) -> Vec<&'static str> {
        self.resolve().restart_reasons(&old.resolve())
    }

    /// Checks that a service with the settings `old` can be given these.
    pub(crate) fn check_change(&self, old: &Self) -> Result<(), String> {
        self.check()?;
        self.resolve().change_obstacle(&old.resolve()).map_or(Ok(()), Err)
    }
}

/// Whether two listeners on one host would compete for a port.
#[must_use]
pub fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let is_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (is_wildcard || one.ip() == other.ip())
}

/// Nodes that share an IP address use consecutive ports, in the order of their cluster ports, unless they set their
/// own `service-address`. The configuration decides, so that a change of members moves no port.
fn port_offset(node: &Config) -> u16 {
    let Some(own) = node.own().filter(|_| node.service_address.is_none()) else { return 0 };
    // Nodes behind one router share its address, but not their ports.
    if node.behind_nat || node.listen.is_some_and(|listen| listen.port() != own.address.port()) {
        return 0;
    }
    let is_before =
        |address: SocketAddr| address.ip() == own.address.ip() && address.port() < own.address.port();
    let before = node.nodes.iter().filter(|other| is_before(other.address)).count();
    u16::try_from(before).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sustain_vmdriver::Reach;

    use super::*;
    use crate::config::{Bytes, ServiceType, UdpForward, parse};

    fn spec() -> ServiceSpec {
        let service = "name = 'web'\nfirst-server = 'a'\n\
                       forwards = [{ listen = '0.0.0.0:2222', guest-port = 22 }]\n\
                       vm = { memory = '1GiB', kernel = 'vmlinuz', disk = 'debian.qcow2' }";
        let mut spec = ServiceSpec::new(toml::from_str(service).unwrap());
        spec.hardware.disk_size = Some(Bytes::new(2 << 30));
        spec.hardware.iso = Some("install.iso".into());
        spec
    }

    /// The settings of the node `b`, in a cluster with these addresses.
    fn node([a, b]: [&str; 2], keys: &str) -> Config {
        let entry = |name: &str, digit: &str, address: &str| {
            format!(
                "[[nodes]]\nname = '{name}'\nid = '{}'\naddress = '{address}'\npriority = 1\n",
                digit.repeat(64)
            )
        };
        let head = "cluster = 'c'\nname = 'b'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = 'r'";
        let text = format!("{head}\n{keys}\n{}{}", entry("a", "1", a), entry("b", "2", b));
        parse(&text, Path::new("/etc/config.toml")).unwrap()
    }

    #[test]
    fn the_defaults_are_safe_and_survive_the_definition() {
        let spec = ServiceSpec::parse(&spec().to_text().unwrap()).unwrap();
        assert_eq!(spec, self::spec());
        let settings = spec.on(&node(["192.0.2.1:7411", "192.0.2.2:7411"], ""), Path::new("/boot-files"));
        let machine = settings.machine();
        assert!(machine.self_contained && machine.cpu == "x86-64-v2");
        assert!(!machine.kernel_args.contains("mitigations") && !machine.kernel_args.contains("nokaslr"));
        assert_eq!(machine.kernel.as_deref(), Some(Path::new("/boot-files/kernel")));
        assert_eq!((settings.keep_hourly, settings.keep_daily), (24, 7));
        assert!(!settings.minority_takeover());
        assert!(settings.site_durability() && !ServiceSettings::from(settings.config).site_durability());
    }

    #[test]
    fn a_node_of_release_0_4_can_read_a_private_service_and_its_own_services_stay_public() {
        let released = spec().to_text().unwrap();
        assert!(ServiceSpec::parse(&released).unwrap().resolve().is_public());
        let mut private = spec();
        private.options.public = Some(false);
        let text = private.to_text().unwrap();
        assert_eq!(text, format!("#+ public = false\n{released}"));
        assert!(!ServiceSpec::parse(&text).unwrap().resolve().is_public());
    }

    #[test]
    fn only_a_created_vm_whose_traffic_is_visible_is_idle_by_default() {
        let idle_ms = |change: fn(&mut ServiceSettings)| {
            let mut settings = spec().settings();
            change(&mut settings);
            check_service(&settings).map(|()| settings.idle_interval().as_millis())
        };
        assert_eq!(idle_ms(|_| ()), Ok(60_000));
        assert_eq!(idle_ms(|it| it.is_created = false), Ok(1_000));
        assert_eq!(idle_ms(|it| it.config.vm.as_mut().unwrap().outbound = true), Ok(1_000));
        assert_eq!(idle_ms(|it| it.options.idle_interval = "1ms".parse().ok()), Ok(1_000));
        assert!(idle_ms(|it| it.options.idle_interval = "61s".parse().ok()).is_err());
    }

    #[test]
    fn a_created_guest_reaches_what_its_node_allows_and_one_with_former_defaults_everything() {
        for (allow, host, lan) in
            [("", false, false), ("'outbound-host'", true, false), ("'outbound-lan'", false, true)]
        {
            let node = node(["192.0.2.1:7411", "192.0.2.2:7411"], &format!("allow = ['outbound', {allow}]"));
            let settings = spec().on(&node, Path::new("/"));
            assert_eq!(settings.machine().reach, Reach { host, lan });
            assert_eq!(ServiceSettings::from(settings.config).machine().reach, Reach::ALL);
        }
    }

    #[test]
    fn each_node_listens_where_no_other_does() {
        for (addresses, keys, expected) in [
            (["192.0.2.1:7411", "192.0.2.2:7411"], "", "0.0.0.0:2222"),
            (["192.0.2.1:7411", "192.0.2.2:7411"], "service-address = '198.51.100.2'", "198.51.100.2:2222"),
            (["127.0.0.1:7411", "127.0.0.2:7411"], "", "127.0.0.2:2222"),
            (["127.0.0.1:7411", "127.0.0.1:7412"], "", "127.0.0.1:2223"),
            (["127.0.0.1:7412", "127.0.0.1:7411"], "", "127.0.0.1:2222"),
            (["127.0.0.1:7411", "127.0.0.1:7412"], "service-address = '127.0.0.9'", "127.0.0.9:2222"),
        ] {
            let mut spec = spec();
            let tcp = &spec.service.forwards[0];
            spec.options.udp_forwards = vec![UdpForward::new(tcp.listen, tcp.guest_port)];
            let spec = ServiceSpec::parse(&spec.to_text().unwrap()).unwrap();
            let settings = spec.on(&node(addresses, keys), Path::new("/"));
            assert_eq!(settings.udp_forwards()[0].listen, settings.forwards[0].listen);
            assert_eq!(settings.forwards[0].listen.to_string(), expected, "{addresses:?} {keys}");
        }
    }

    #[test]
    fn the_iso_of_a_service_without_an_image_can_be_ejected() {
        let mut old = spec();
        let vm = old.service.vm.as_mut().unwrap();
        (vm.kernel, vm.kernel_args, vm.disk) = (None, None, None);
        let mut new = old.clone();
        new.hardware.iso = None;
        assert_eq!(new.check_change(&old), Ok(()));
    }

    #[test]
    fn changes_are_classified() {
        let changed = |change: fn(&mut ServiceSpec)| {
            let mut new = spec();
            change(&mut new);
            new.check_change(&spec())
                .map(|()| (new.resolve().needs_majority(&spec().resolve()), new.hardware_changes(&spec())))
        };
        assert_eq!(changed(|spec| spec.service.keep_daily = 1), Ok((false, vec![])));
        assert_eq!(changed(|spec| spec.hardware.iso = None), Ok((false, vec![])));
        assert_eq!(changed(|spec| spec.service.kind = ServiceType::Whole), Ok((true, vec![])));
        assert_eq!(changed(|spec| spec.set_durability(DurabilityMode::Sync)), Ok((true, vec![])));
        assert_eq!(changed(|spec| spec.adapts_tolerance = false), Ok((true, vec![])));
        assert_eq!(changed(|spec| spec.options.site_durability = Some(false)), Ok((true, vec![])));
        assert_eq!(
            changed(|spec| spec.hardware.disk_size = Some(Bytes::new(3 << 30))),
            Ok((false, vec!["disk size"]))
        );
        let shrunk = changed(|spec| spec.hardware.disk_size = Some(Bytes::new(1 << 30)));
        assert_eq!(shrunk.unwrap_err(), "a disk cannot shrink, and this one has 2.0 GiB");
        assert!(changed(|spec| spec.hardware.cloud_init_seed = Some("seed".into())).is_err());
        assert!(changed(|spec| spec.service.hook = vec!["./hook".into()]).is_err());
    }

    #[test]
    fn only_a_default_interval_follows_the_durability() {
        use DurabilityMode::{Async, Sync};
        for (from, before, to, after) in [
            (Async, "1s", Sync, "5s"),
            (Sync, "5s", Async, "1s"),
            (Async, "2s", Sync, "2s"),
            (Sync, "1s", Sync, "1s"),
            (Async, "5s", Async, "5s"),
        ] {
            let mut spec = spec();
            (spec.options.durability, spec.service.interval) = (Some(from), before.parse().unwrap());
            spec.set_durability(to);
            assert_eq!((spec.settings().durability(), spec.service.interval), (to, after.parse().unwrap()));
        }
    }

    #[test]
    fn synchronous_mode_refuses_explicit_risks_and_drops_their_defaults() {
        let takes_over = |change: fn(&mut ServiceSpec)| {
            let mut spec = spec();
            spec.set_durability(DurabilityMode::Sync);
            change(&mut spec);
            spec.check().map(|()| spec.settings().minority_takeover())
        };
        assert_eq!(takes_over(|spec| spec.service.kind = ServiceType::Whole), Ok(false));
        assert_eq!(takes_over(|spec| spec.options.minority_takeover = Some(false)), Ok(false));
        let refusal = |change| takes_over(change).unwrap_err();
        assert!(refusal(|spec| spec.options.minority_takeover = Some(true)).contains("minority-takeover"));
        assert!(refusal(|spec| spec.hardware.cold_boot = Some(true)).contains("cold-boot"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(28), ..Default::default() })]

        #[test]
        fn damaged_text_is_refused_or_round_trips(at in 0_usize..600, length in 0_usize..20, insert in "[ -~\n]{0,8}") {
            let mut text = spec().to_text().unwrap();
            text.replace_range(at.min(text.len())..(at + length).min(text.len()), &insert);
            if let Ok(parsed) = ServiceSpec::parse(&text) {
                prop_assert_eq!(ServiceSpec::parse(&parsed.to_text().unwrap()), Ok(parsed));
            }
        }
    }
}
