//! The plan that `service create` and `service update` show before they change anything.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;

use serde::Serialize;
use sustain_node::appliance_probe;
use sustain_node::config::{DurabilityMode, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_proto::human::escaped;
use sustain_vmdriver::CommonCpu;

use super::ports::{Network, Published};
use super::project::{Occasion, Project};
use super::resident::Resident;
use super::translate::Cure;
use super::translate::demands::Demands;
use super::translate::shares::{Protocol, Share};
use crate::host::Host;
use crate::text;

/// The rates in bytes a second at which data moves in with disk mode. Gigabit Ethernet carries a copy for each of two
/// standbys, and a slow link is filled to 80 %. The other modes also replicate the guest's cache, and reach half.
const LAN_RATE: u64 = 50_000_000;
const SLOW_RATE: u64 = 2_000_000;

/// The CPU models without AVX that an operator may choose.
const MODELS_WITHOUT_AVX: [&str; 5] = ["x86-64-v2", "qemu64", "kvm64", "Nehalem", "Westmere"];

/// The memory that the appliance needs for itself, with the code of its programs.
const APPLIANCE_BYTES: u64 = 280 << 20;

/// What one health check sends to each standby. Both are the idle traffic that `make test-compose` and
/// `make test-compose SLICE=disk` report, divided by the number of checks.
const SYNC_CHECK_BYTES: u64 = 530_000;
const DISK_CHECK_BYTES: u64 = 34_000;

/// The daily traffic of health checks above which the plan warns.
const CHECK_BYTES_HIGH: u64 = 5_000_000_000;

/// The number of ports that the text lists.
const PORTS_SHOWN: usize = 24;

/// A volume or a bind mount whose data is copied into the guest.
#[derive(Serialize)]
struct Copied {
    volume: Option<String>,
    source: String,
    bytes: u64,
}

/// An estimate of the time that the copies take, without the images.
#[derive(Serialize)]
struct Estimate {
    bytes: u64,
    seconds_on_lan: u64,
    seconds_at_20_mbit: u64,
}

impl Estimate {
    fn new(bytes: u64, durability: DurabilityMode) -> Self {
        let sent_bytes = if durability == DurabilityMode::Disk { bytes } else { bytes.saturating_mul(2) };
        Self {
            bytes,
            seconds_on_lan: sent_bytes.div_ceil(LAN_RATE),
            seconds_at_20_mbit: sent_bytes.div_ceil(SLOW_RATE),
        }
    }

    fn describe(&self) -> String {
        let time =
            |seconds: u64| if seconds < 60 { format!("{seconds} s") } else { text::seconds(seconds as f64) };
        format!(
            "{} take about {} on a LAN, or {} at 20 Mbit/s",
            text::bytes(self.bytes),
            time(self.seconds_on_lan),
            time(self.seconds_at_20_mbit)
        )
    }
}

#[derive(Serialize)]
pub(crate) struct Plan {
    service: String,
    /// The project's name, if the guest has others.
    project: Option<String>,
    files: Vec<String>,
    /// What differs from the present version, in a dry run of an update.
    pub(crate) changes: Option<Vec<String>>,
    containers: Vec<String>,
    network: Network,
    /// The forwards in the syntax of --forward, or on the LAN the published ports.
    ports: Vec<String>,
    copied: Vec<Copied>,
    /// The volumes and mounts that have no data. An update lists none, because the guest may have some.
    empty: Vec<String>,
    /// The volumes and mounts that other projects fill.
    shared: Vec<String>,
    estimate: Estimate,
    /// The volumes that stay on file servers.
    shares: BTreeMap<String, Share>,
    #[serde(skip)]
    has_mounts: bool,
    #[serde(skip)]
    has_empty_volumes: bool,
    memory_bytes: u64,
    cpus: u32,
    demands: Demands,
    outbound: bool,
    durability: DurabilityMode,
    /// An estimate of what the health checks send to each standby, for the modes that have one.
    check_bytes_per_day: Option<u64>,
    pub(crate) warnings: Vec<String>,
}

impl Plan {
    /// The demands are those of the whole guest, which also has the `others`.
    pub(crate) fn new(project: &Project, others: &[Resident], spec: &ServiceSpec) -> Self {
        let translation = &project.translation;
        let mut demands = translation.demands;
        for (_, service) in others.iter().flat_map(|other| other.section("services")) {
            service.as_object().into_iter().for_each(|service| demands.add(service));
        }
        let vm = spec.service.vm.as_ref();
        let durability = spec.settings().durability();
        let check_bytes = match durability {
            DurabilityMode::Sync => Some(SYNC_CHECK_BYTES),
            DurabilityMode::Disk => Some(DISK_CHECK_BYTES),
            _ => None,
        };
        let mut plan = Self {
            service: spec.service.name.to_string(),
            project: (!others.is_empty()).then(|| project.record.name.clone()),
            changes: None,
            shared: Vec::new(),
            files: project.files.iter().map(|file| file.display().to_string()).collect(),
            containers: translation.services.keys().cloned().collect(),
            ports: forwards(spec, others),
            network: project.network,
            copied: Vec::new(),
            empty: Vec::new(),
            estimate: Estimate::new(0, durability),
            shares: translation.shares.clone(),
            has_empty_volumes: false,
            has_mounts: !translation.mounts.is_empty(),
            memory_bytes: vm.map_or(0, |vm| vm.memory.get()),
            cpus: vm.map_or(0, |vm| vm.cpus),
            demands,
            outbound: vm.is_some_and(|vm| vm.outbound),
            durability,
            check_bytes_per_day: check_bytes.map(|bytes| bytes.saturating_mul(demands.checks_per_day)),
            warnings: translation.warnings.clone(),
        };
        if project.network == Network::Lan {
            plan.ports = translation.ports.iter().map(Published::to_string).collect();
            plan.outbound = true;
        }
        plan.add_volumes(project);
        plan.has_empty_volumes = !plan.empty.is_empty();
        plan.add_mounts(project);
        plan.estimate = Estimate::new(plan.copied.iter().map(|copied| copied.bytes).sum(), durability);
        if project.occasion == Occasion::Update {
            plan.empty.clear();
        }
        let uncured = translation.curable.iter().filter(|(cure, _)| !is_applied(cure, project, others, spec));
        plan.warnings.extend(uncured.map(|(_, what)| what.clone()));
        plan.compare_demands();
        if others.is_empty() {
            plan.compare_ports(project, spec);
        }
        plan
    }

    fn add_volumes(&mut self, project: &Project) {
        for volume in project.translation.volumes.keys() {
            match project.imports.get(volume) {
                Some(import) => self.copied.push(Copied {
                    volume: Some(volume.clone()),
                    source: import.source.clone(),
                    bytes: import.stream.bytes,
                }),
                None => self.empty.push(format!("the volume {volume}")),
            }
        }
        for (volume, _, _) in
            Resident::draft(project).resources("volumes").filter(|(.., is_borrowed)| *is_borrowed)
        {
            self.shared.push(format!("the volume {volume} is that of another project, and is not imported"));
        }
        for (name, needs) in &project.translation.services {
            self.empty.extend(needs.anonymous_volumes.iter().map(|path| format!("{path} in {name}")));
        }
    }

    fn add_mounts(&mut self, project: &Project) {
        for (place, mount) in &project.translation.mounts {
            let source = mount.source.display().to_string();
            if let Some(lender) = project.borrowed.get(place) {
                self.shared.push(format!("{source} is the copy of the project {lender}"));
                continue;
            }
            match project.packed.get(place) {
                None => self.empty.push(format!("{source}, which does not exist")),
                Some(packed) => {
                    let bytes = if packed.is_unchanged { 0 } else { packed.parcel.stream.bytes };
                    self.copied.push(Copied { volume: None, source, bytes });
                }
            }
        }
    }

    /// Warns of forwards and probes that lead nowhere, as when they name a container's own port.
    fn compare_ports(&mut self, project: &Project, spec: &ServiceSpec) {
        let translation = &project.translation;
        let services = translation.model.get("services").and_then(|services| services.as_object());
        if services.is_some_and(|all| all.values().any(|service| service["network_mode"] == "host"))
            || translation.curable.iter().any(|(cure, _)| *cure == Cure::OwnForward)
        {
            return;
        }
        let probed = spec
            .service
            .probe
            .as_ref()
            .and_then(|probe| probe.port)
            .filter(|port| Some(*port) != appliance_probe().port);
        for port in spec.service.forwards.iter().map(|forward| forward.guest_port).chain(probed) {
            if !translation.ports.iter().any(|published| published.port == port && !published.is_udp) {
                self.warnings.push(format!(
                    "no container publishes guest port {port}; in `8080:80`, that port is 8080"
                ));
            }
        }
    }

    fn compare_demands(&mut self) {
        let Demands { memory_reserved_bytes, memory_limit_bytes, memory_files_bytes, cpus, .. } =
            self.demands;
        let wanted_bytes = memory_reserved_bytes.max(memory_limit_bytes).max(memory_files_bytes);
        let wanted_bytes = wanted_bytes.saturating_add(APPLIANCE_BYTES);
        if wanted_bytes > self.memory_bytes {
            let gib = wanted_bytes.div_ceil(1 << 30);
            self.warnings
                .push(format!("the file expects more memory than the guest has; --memory {gib}G covers it"));
        }
        if cpus > self.cpus {
            self.warnings
                .push(format!("Docker refuses a container with more CPUs than the guest; use --cpus {cpus}"));
        }
        if self.check_bytes_per_day.is_some_and(|bytes| bytes > CHECK_BYTES_HIGH) {
            let or_mode =
                if self.durability == DurabilityMode::Sync { ", or --durability disk," } else { "" };
            self.warnings.push(format!(
                "the health checks cause much traffic; a longer `interval`{or_mode} lowers it"
            ));
        }
    }

    /// Prints the plan before it is carried out. With --json, only its warnings are printed.
    pub(crate) fn announce(&self, host: &Host) {
        host.say(self.table().trim_end());
        for warning in &self.warnings {
            host.output.message(&format!("warning: {}", escaped(warning)));
        }
    }

    /// Prints the plans as the result of --dry-run. In JSON, several are the list `projects`.
    pub(crate) fn report(plans: &[Self], host: &Host) -> Result<(), Failure> {
        let mut text = String::new();
        for plan in plans {
            text += &plan.table();
            text.extend(plan.warnings.iter().map(|it| format!("warning: {}\n", escaped(it))));
        }
        text += "nothing was changed";
        match plans {
            [only] => host.output.result(only, |_| text),
            several => host.output.result(&BTreeMap::from([("projects", several)]), |_| text),
        }
    }

    fn table(&self) -> String {
        let project = self.project.as_ref().map(|name| format!("the project {name} of ")).unwrap_or_default();
        let mut table = format!("plan for {project}{}, with durability {}:\n", self.service, self.durability);
        let mut add = |mut label: &str, lines: &[String]| {
            for line in lines {
                table += &format!("  {label:15}{}\n", escaped(line));
                label = "";
            }
        };
        add("files", &self.files);
        add("containers", &[self.containers.join(", ")]);
        match self.changes.as_deref() {
            Some([]) => add("changes", &["none".to_owned()]),
            changes => add("changes", changes.unwrap_or_default()),
        }
        if self.network == Network::Lan {
            add("network", &["the guest has its own address on the LAN, from DHCP".to_owned()]);
        }
        add("ports", &[self.describe_ports()]);
        add("copied", &Vec::from_iter(self.copied.iter().map(Copied::describe)));
        if self.estimate.bytes > 0 {
            add("time", &[self.estimate.describe()]);
        }
        add("shared", &self.shared);
        add("starts empty", &self.empty);
        if self.has_empty_volumes && !self.empty.is_empty() && !self.files.is_empty() {
            add("", &["(--import-volumes and --import-volume bring the data of volumes)".to_owned()]);
        }
        add("on servers", &self.describe_shares());
        if self.has_mounts {
            add(
                "bind mounts",
                &["they are not shared with this machine; `snapctl cp` moves files".to_owned()],
            );
        }
        add("guest", &[self.describe_guest()]);
        let closed = "none: without --outbound, the containers cannot connect to other machines";
        let open = if self.network == Network::Lan {
            "the LAN and the Internet"
        } else if self.shares.is_empty() {
            "the Internet"
        } else {
            "the Internet, and the LAN from a node that allows outbound-lan"
        };
        add("outbound", &[if self.outbound { open } else { closed }.to_owned()]);
        add("health checks", &[self.describe_checks()]);
        table
    }

    fn describe_shares(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (volume, Share { protocol, server, path, .. }) in &self.shares {
            let protocol = if *protocol == Protocol::Nfs { "NFS" } else { "CIFS" };
            lines.push(format!("the volume {volume} is {path} on {server}, by {protocol}"));
        }
        if !lines.is_empty() {
            lines.push("(their contents are neither replicated nor rolled back)".to_owned());
        }
        if self.network == Network::Gateway
            && self.shares.values().any(|share| share.protocol == Protocol::Nfs)
        {
            lines.push("(an NFS export must admit every node, with the option `insecure`)".to_owned());
        }
        lines
    }

    fn describe_ports(&self) -> String {
        match self.ports.len() {
            0 if self.network == Network::Lan => "only those of containers in the guest's network".to_owned(),
            0 if self.project.is_some() => "none of its own".to_owned(),
            0 => "none, so no client reaches the application".to_owned(),
            1..=PORTS_SHOWN => self.ports.join(", "),
            count => format!("{} and {} more", self.ports[..PORTS_SHOWN].join(", "), count - PORTS_SHOWN),
        }
    }

    fn describe_guest(&self) -> String {
        let cpus = sustain_proto::human::counted(self.cpus.into(), "CPU", "CPUs");
        let demands = match [self.demands.memory_reserved_bytes, self.demands.memory_limit_bytes] {
            [0, 0] if self.demands.memory_files_bytes > 0 => {
                format!(
                    "the file's `tmpfs` and `shm_size` take up to {}",
                    text::bytes(self.demands.memory_files_bytes)
                )
            }
            [0, 0] => "the file does not say how much memory it needs".to_owned(),
            [reserved, 0] => format!("the file reserves {}", text::bytes(reserved)),
            [0, limit] => format!("the file's limits add up to {}", text::bytes(limit)),
            [reserved, limit] => {
                format!("the file reserves {}, up to {}", text::bytes(reserved), text::bytes(limit))
            }
        };
        format!("{} and {cpus}; {demands}", text::bytes(self.memory_bytes))
    }

    fn describe_checks(&self) -> String {
        let count = self.demands.checks_per_day;
        if count == 0 {
            return "none in the file".to_owned();
        }
        match self.check_bytes_per_day {
            Some(bytes) => {
                format!("{count} a day, which send roughly {} to each standby", text::bytes(bytes))
            }
            None => format!("{count} a day, which enlarge the snapshots"),
        }
    }
}

/// Lists the forwards in the syntax of --forward, without those of the other projects.
fn forwards(spec: &ServiceSpec, others: &[Resident]) -> Vec<String> {
    let tcp = spec.service.forwards.iter().map(|it| (it.listen, it.guest_port, ""));
    let udp = spec.options.udp_forwards.iter().map(|it| (it.listen, it.guest_port, "/udp"));
    let own = tcp.chain(udp).filter(|(_, port, _)| !is_published(*port, others));
    own.map(|(listen, port, suffix)| format!("{listen}:{port}{suffix}").trim_start_matches("0.0.0.0:").into())
        .collect()
}

fn is_published(port: NonZeroU16, projects: &[Resident]) -> bool {
    projects.iter().flat_map(|project| &project.record.ports).any(|published| published.port == port)
}

/// Whether the options include the cure.
fn is_applied(cure: &Cure, project: &Project, others: &[Resident], spec: &ServiceSpec) -> bool {
    let tcp = spec.service.forwards.iter().map(|it| (it.listen, it.guest_port));
    let mut forwards = tcp.chain(spec.options.udp_forwards.iter().map(|it| (it.listen, it.guest_port)));
    match cure {
        Cure::OwnForward => {
            let is_own = |port| project.translation.ports.iter().any(|it| it.port == port);
            project.network == Network::Lan
                || forwards.any(|(_, port)| !is_own(port) && !is_published(port, others))
        }
        Cure::OtherAddress(Published { address, port, .. }) => {
            forwards.all(|(listen, _)| listen != SocketAddr::new(*address, port.get()))
        }
        Cure::Neighbour(network) => {
            others.iter().flat_map(|other| other.resources("networks")).any(|(_, name, _)| name == *network)
        }
        Cure::Avx => spec.hardware.cpu.as_deref().is_some_and(has_avx),
        Cure::Import(volume) => project.imports.contains_key(volume),
    }
}

fn has_avx(model: &str) -> bool {
    if model.split(',').any(|flag| matches!(flag, "avx" | "+avx" | "avx=on")) {
        return true;
    }
    match CommonCpu::parse(model) {
        Some(common) => common.features().any(|feature| feature == "avx"),
        None => !MODELS_WITHOUT_AVX.iter().any(|old| model.starts_with(old)),
    }
}

impl Copied {
    fn describe(&self) -> String {
        let target =
            self.volume.as_ref().map(|volume| format!(" into the volume {volume}")).unwrap_or_default();
        let size = if self.bytes == 0 { "unchanged".to_owned() } else { text::bytes(self.bytes) };
        format!("{}{target} ({size})", self.source)
    }
}
