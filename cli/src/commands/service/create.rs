//! `snapctl service create`: defines a service in the cluster, and starts it.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::builder::ArgPredicate;
use clap::{Arg, Args};
use serde::Serialize;
use sustain_node::admin::services::{Changed, CreateCall, CreateProgress};
use sustain_node::admin::{MoveCall, Moving};
use sustain_node::config::{Bytes, DurabilityMode, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{NodeReport, Standby, exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::escaped;
use sustain_store::Progress;
use sustain_vmdriver::{Firmware, MacAddress};

use super::application::{APPLICATION_HOLD, ApplicationArgs, ImportArgs};
use super::boot_files::{self, Source, Upload};
use super::changed::{describe_members, describe_ports, public_entry_nodes};
use super::clients::address_warning;
use super::definition::DefinitionArgs;
use super::durability::{default_for, promise, small_cluster_warning};
use super::explain::{marked, merge_problem, peers_needed};
use super::new_application::NewApplication;
use super::options::SpecArgs;
use super::seed;
use crate::client::Client;
use crate::compose::ports::Network;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::progress::Bar;
use crate::session::Guest;
use crate::target::Selection;

/// The size of the empty disk that an ISO installs to. Unwritten space costs nothing.
const INSTALL_DISK_BYTES: u64 = 16 << 30;

/// The options that --compose and --image exclude.
const NOT_FOR_APPLICATIONS: [&str; 8] =
    ["disk", "kernel", "command_dir", "iso", "firmware", "ssh_keys", "cloud_init", "no_wait"];

/// The options that `-h` lists.
const COMMON_OPTIONS: [&str; 9] = [
    "compose",
    "import-volumes",
    "disk",
    "ssh-key",
    "forward",
    "memory",
    "disk-size",
    "outbound",
    "durability",
];

/// How long the move to --first-server may take.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Create a service in the cluster, and start it
///
/// Run it once, on any running node that has the cluster secret. That node imports the files and boots the service; the
/// originals are not needed afterwards. Every node learns of the service without a restart, also one that is offline or
/// joins later. The command returns when the service runs and a snapshot is durable. If the service does not start,
/// nothing is created.
///
/// A VM is synchronous by default: no reply leaves it before a majority of the nodes has its state. If another option
/// rules that out, the output says so.
///
/// A disk image may be raw, qcow2, vmdk, vdi, vhd or vhdx, and compressed.
///
/// With --compose, --stacks or --image, the VM is the appliance, with 1GiB of memory and a disk of 16GiB by default.
/// Published ports become forwards, and the command returns when the containers are healthy. If they are not, the
/// service keeps its data, and `service update` finishes it. See docs/guide/compose.md.
///
/// Example: snapctl service create git --compose ./gitea --import-volumes
///
/// Example: snapctl service create web --disk debian.qcow2 --ssh-key ~/.ssh/id_ed25519.pub --forward 2222:22
#[derive(Debug, Args)]
#[command(after_long_help = EXIT_CODES)]
#[command(mut_args(hide_if_rare))]
#[command(mut_arg("memory", |it| it.default_value_if("application", ArgPredicate::IsPresent, "1GiB")))]
#[command(mut_arg("secret_file", |it| it.hide(true)))]
#[command(mut_arg("dry_run", |it| it.requires("application")))]
#[command(mut_arg("reply_barrier", |it| it.requires("application")))]
#[command(mut_group("ApplicationArgs", |it| it.conflicts_with_all(NOT_FOR_APPLICATIONS)))]
#[command(mut_group("ImportArgs", |it| it.conflicts_with_all(NOT_FOR_APPLICATIONS)))]
pub(crate) struct CreateArgs {
    /// Service name
    name: ServiceName,

    #[command(flatten)]
    application: ApplicationArgs,

    #[command(flatten)]
    imports: ImportArgs,

    #[command(flatten)]
    definition: DefinitionArgs,

    /// Public key, or a file of them, for the image's default user, through cloud-init (can be repeated)
    #[arg(long = "ssh-key", value_name = "FILE", conflicts_with = "command_dir")]
    ssh_keys: Vec<OsString>,

    /// User data for cloud-init
    #[arg(long, value_name = "FILE", conflicts_with = "command_dir")]
    cloud_init: Option<PathBuf>,

    /// Firmware: uefi or bios [default: what the image can boot, preferring bios]
    #[arg(long, value_parser = firmware, conflicts_with = "command_dir")]
    firmware: Option<Firmware>,

    /// ISO image to install from; `service set --eject` removes it afterwards
    #[arg(long, value_name = "FILE", conflicts_with = "command_dir")]
    iso: Option<PathBuf>,

    /// How clients reach the guest: through the nodes' forwards, or at its own address on their LAN
    ///
    /// With `lan`, connections survive the loss of any node. Each node needs a `lan-interface`; see docs/guide/lan.md.
    #[arg(long, value_enum, default_value_t = Network::Gateway)]
    network: Network,

    /// MAC address of a guest on the LAN [default: a random one]
    #[arg(long, value_name = "ADDRESS")]
    mac: Option<MacAddress>,

    #[command(flatten)]
    spec: SpecArgs,

    /// Return as soon as the service runs, before any snapshot
    #[arg(long, conflicts_with = "first_server")]
    no_wait: bool,

    /// Wait this long for the first snapshot to become durable, and exit with 3 after that
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

/// The time between two reports on the progress of the first copies.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(15);

fn hide_if_rare(argument: Arg) -> Arg {
    let is_rare = argument.get_long().is_some_and(|name| !COMMON_OPTIONS.contains(&name));
    argument.hide_short_help(is_rare)
}

fn firmware(text: &str) -> Result<Firmware, String> {
    match text.to_ascii_lowercase().as_str() {
        "uefi" => Ok(Firmware::Uefi),
        "bios" => Ok(Firmware::Bios),
        _ => Err("expected uefi or bios".to_owned()),
    }
}

/// The command's result.
#[derive(Debug, Clone, Serialize)]
struct Created {
    #[serde(flatten)]
    changed: Changed,
    /// The node that runs it.
    primary: String,
    /// The node losses, besides the primary, that its state survives; none if no snapshot is durable yet.
    durable_survives: Option<u32>,
    durability: DurabilityMode,
    /// Why it has that mode.
    durability_reason: &'static str,
    /// The public entry nodes that pass clients to it.
    public_entry_nodes: Vec<String>,
}

impl CreateArgs {
    /// Prints the advice on settings that the node has accepted.
    fn advise(&self, spec: &ServiceSpec, node: &NodeReport, output: &Output) {
        if spec.settings().is_sync()
            && let Some(warning) = small_cluster_warning(node.peers.len() + 1)
        {
            output.message(&format!("warning: {warning}"));
        }
        if self.spec.cpu.is_none() {
            super::cpu::suggest(spec, output);
        }
    }

    /// Gives the service its durability mode and interval, and returns the mode with the reason for it.
    fn choose_mode(&self, spec: &mut ServiceSpec) -> (DurabilityMode, &'static str) {
        let (mode, reason) = match self.definition.durability {
            Some(mode) => (mode, "as requested"),
            None => default_for(spec),
        };
        // Asynchronous mode is stored only on request, so that the status tells when nothing requires it any more.
        if mode != DurabilityMode::Async || self.definition.durability.is_some() {
            spec.options.durability = Some(mode);
        }
        spec.service.interval = self.definition.interval_for(mode);
        (mode, reason)
    }

    /// The service's settings and its open files.
    fn prepare(
        &self,
        application: Option<&mut NewApplication>,
        output: &Output,
    ) -> Result<(ServiceSpec, Vec<Source>), Failure> {
        let mut service = self.definition.created(&self.name, self.iso.is_some() || application.is_some())?;
        if let Some(what) = merge_problem(&service) {
            return Err(Failure::new(exit::USAGE, what));
        }
        if self.network == Network::Lan {
            service.options.lan_mac = Some(self.mac.unwrap_or_else(|| MacAddress::local(rand::random())));
            // No gateway stands between the guest and its clients.
            service.options.client_addresses = None;
        } else if self.mac.is_some() {
            return Err(Failure::new(exit::USAGE, "--mac needs --network lan"));
        }
        let seed = seed::read(&service, &self.ssh_keys, self.cloud_init.as_deref(), output)?;
        let seed = seed.map(|seed| seed.image(&self.name)).transpose().map_err(seed::failure)?;
        service.hardware.cloud_init_seed = seed.as_ref().map(|_| "cloud-init seed".into());
        service.hardware.firmware = self.firmware;
        service.hardware.iso = self.iso.clone();
        if self.iso.is_some() && service.vm.as_ref().is_some_and(|vm| vm.disk.is_none()) {
            service.hardware.disk_size = Some(Bytes::new(INSTALL_DISK_BYTES));
        }
        if application.is_some() {
            service.config.hold = APPLICATION_HOLD;
        }
        let probe = service.config.probe.take();
        self.spec.apply(&mut service)?;
        let mut spec = ServiceSpec::from(service);
        if let Some(application) = application {
            application.configure(&mut spec)?;
        }
        super::probe::choose(&mut spec, probe);
        self.spec.adjust(&mut spec)?;
        let sources = boot_files::open(&mut spec, seed)?;
        Ok((spec, sources))
    }
}

pub(super) fn run(args: CreateArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let mut application = None;
    if args.application.is_given() {
        let guest = Guest::new(client.clone(), args.name.clone());
        application = Some(NewApplication::read(&args.application, guest, args.network, output)?);
    }
    let (mut spec, sources) = args.prepare(application.as_mut(), output)?;
    let node = client.status()?;
    let elsewhere = args.definition.first_server().filter(|name| *name != node.name);
    if let Some(name) = elsewhere.filter(|name| !node.reachable_stores().any(|it| it.name == *name)) {
        return Err(Failure::new(exit::USAGE, format!("--first-server: {name} is not a reachable node"))
            .with_hint("`snapctl status` lists the nodes"));
    }
    let (durability, durability_reason) = args.choose_mode(&mut spec);
    super::cpu::resolve(&mut spec, &client, output)?;
    let verdict = client.post(routes::CHECK_SERVICE, &spec).map(drop);
    match &mut application {
        Some(application) => application.plan(&spec, &args.imports, verdict)?,
        None => verdict?,
    }
    super::forecast::announce_start(&client, &spec, output);
    args.advise(&spec, &node, output);
    if args.application.dry_run {
        return Ok(exit::SUCCESS);
    }
    if let Some(application) = &mut application {
        application.fetch(&mut spec)?;
    }
    let public_entry_nodes = public_entry_nodes(&spec.settings(), &node);
    let steps = Steps { bar: Bar::new("importing", output.is_json()), output };
    let changed = steps.upload(&client, &CreateCall::new(spec, !args.no_wait), sources);
    steps.bar.finish();
    let mut created = Created {
        changed: changed?,
        primary: node.name.clone(),
        durable_survives: None,
        durability,
        durability_reason,
        public_entry_nodes,
    };
    let mut seq_min = 0;
    if let Some(application) = &application {
        if durability != DurabilityMode::Async {
            // The guest runs no command until the voters have its first snapshot. The start reports any failure.
            let _ = steps.wait_until_durable(&client, &mut created.clone(), 0, args.timeout);
        }
        seq_min = application.start(&mut created.changed)?;
    }
    let mut outcome = if args.no_wait {
        Ok(())
    } else {
        steps.wait_until_durable(&client, &mut created, seq_min, args.timeout)
    };
    if let Some(application) = &application {
        application.confirm(&mut created.changed)?;
    }
    if let Some(to) = elsewhere.filter(|_| outcome.is_ok()) {
        outcome = move_to(&client, &args.name, to).map(|moving| created.primary = moving.to);
    }
    output.result(&created, |created| describe(created, &node))?;
    Ok(outcome.inspect_err(|failure| output.report(failure)).map_or(exit::PARTIAL, |()| exit::SUCCESS))
}

/// Creates a service whose settings and files are those of another, and waits until it is durable.
pub(super) fn create_copy(
    client: &Client,
    spec: ServiceSpec,
    sources: Vec<Source>,
    timeout: Duration,
    output: &Output,
) -> Result<u8, Failure> {
    let node = client.status()?;
    let durability = spec.settings().durability();
    let steps = Steps { bar: Bar::new("copying", output.is_json()), output };
    let changed = steps.upload(client, &CreateCall::new(spec, true), sources);
    steps.bar.finish();
    let mut created = Created {
        changed: changed?,
        primary: node.name.clone(),
        durable_survives: None,
        durability,
        durability_reason: "as in the original",
        public_entry_nodes: Vec::new(),
    };
    let outcome = steps.wait_until_durable(client, &mut created, 0, timeout);
    output.result(&created, |created| describe(created, &node))?;
    Ok(outcome.inspect_err(|failure| output.report(failure)).map_or(exit::PARTIAL, |()| exit::SUCCESS))
}

fn move_to(client: &Client, service: &ServiceName, to: &str) -> Result<Moving, Failure> {
    let moving = client.post(routes::MOVE, &MoveCall { service: service.clone(), to: to.to_owned() })?;
    let began = Instant::now();
    while began.elapsed() < MOVE_TIMEOUT {
        let node = client.status()?;
        if node.service(service).is_some_and(|it| it.status.server == Some(moving.id)) {
            return Ok(moving);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Failure::new(exit::PARTIAL, format!("{service} was created, but {to} does not run it yet"))
        .with_hint("`snapctl status` shows the current primary"))
}

/// Shows the progress of a creation: a line for each step, and a bar on a terminal.
struct Steps<'a> {
    bar: Bar,
    output: &'a Output,
}

impl Steps<'_> {
    fn announce(&self, last: &mut String, doing: &str) {
        if !doing.is_empty() && last != doing && !self.output.is_json() {
            self.output.message(&escaped(doing));
            doing.clone_into(last);
        }
    }

    fn upload(&self, client: &Client, call: &CreateCall, sources: Vec<Source>) -> Result<Changed, Failure> {
        let (upload, parts) = Upload::start(call, sources)?;
        let watch = routes::CREATE_PROGRESS.of(&call.spec.service.name);
        let mut last = String::new();
        let on_progress = |progress: Option<CreateProgress>| {
            if self.bar.cancelled() {
                return Err(Failure::new(
                    exit::INTERRUPTED,
                    "cancelled; the node removes what it has created",
                ));
            }
            let CreateProgress { doing, is_importing, bytes, bytes_total, .. } = progress.unwrap_or_default();
            if is_importing && std::io::stderr().is_terminal() {
                let is_sent = upload.bytes_sent() == upload.bytes_total;
                let (bytes, all) =
                    if is_sent { (bytes, bytes_total) } else { (upload.bytes_sent(), upload.bytes_total) };
                self.bar.show(&doing, bytes, all);
            } else if !doing.is_empty() {
                self.bar.finish();
                self.announce(&mut last, &doing);
            }
            Ok(())
        };
        let changed = client.upload(routes::CREATE_SERVICE, parts, watch, on_progress);
        changed.map_err(|failure| upload.take_error().unwrap_or(failure))
    }

    /// Waits for a durable snapshot whose number is at least `seq_min`. Returns at once if too few nodes or sites are
    /// reachable for that.
    fn wait_until_durable(
        &self,
        client: &Client,
        created: &mut Created,
        seq_min: u64,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let (name, began, mut last) = (created.changed.service.clone(), Instant::now(), String::new());
        let needed = created.changed.settings.as_ref().map_or(1, peers_needed) as usize;
        let mut told = began;
        loop {
            let node = client.status()?;
            let service = node.service(&name);
            let current = service.filter(|service| service.status.durable_seq.unwrap_or(0) >= seq_min);
            created.durable_survives = current.and_then(|service| service.status.durable_survives);
            let reachable = node.reachable_stores().count();
            let site = service.and_then(|service| service.status.site.as_ref());
            // A service that has just started may not know yet which nodes are reachable.
            let is_cut_off = site.is_some_and(|site| {
                site.is_cut_off && !node.reachable_stores().any(|peer| peer.domain != site.domain)
            });
            if created.durable_survives.is_some() || reachable < needed || is_cut_off {
                let site = site.filter(|site| is_cut_off || site.is_only_site);
                created.changed.warnings.extend(site.map(ToString::to_string));
                let is_reachable = |standby: &&Standby| node.reachable_stores().any(|it| it.id == standby.id);
                let standbys = service.iter().flat_map(|service| &service.status.standbys);
                let unready = standbys.filter(is_reachable).filter_map(|standby| {
                    Some(format!("{} cannot take over: {}", standby.node, standby.obstacle.as_ref()?))
                });
                created.changed.warnings.extend(unready);
                return Ok(());
            }
            if self.bar.cancelled() || began.elapsed() >= timeout {
                let problem = service.and_then(|service| service.status.problem.as_ref());
                let why = problem.map(|problem| format!(": {}", problem.what)).unwrap_or_default();
                return Err(Failure::new(
                    exit::PARTIAL,
                    format!("{name} was created, but no snapshot is durable yet{why}"),
                )
                .with_hint("replication continues; `snapctl status` shows its progress"));
            }
            let what = if seq_min == 0 { "the first snapshot" } else { "the application" };
            self.announce(&mut last, &format!("copying {what} to the other nodes"));
            if told.elapsed() >= TRANSFER_INTERVAL {
                told = Instant::now();
                let transfers = node.transfers.iter().filter(|transfer| transfer.service == name);
                transfers.for_each(|transfer| self.announce(&mut String::new(), &transfer.to_string()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn describe(created: &Created, node: &NodeReport) -> String {
    let Created { changed, primary, durable_survives, durability, durability_reason, .. } = created;
    let name = &changed.service;
    let reachable = node.reachable_stores().count();
    let needed = changed.settings.as_ref().map_or(1, peers_needed) as usize;
    let protection = match durable_survives {
        // The log's voters, and not the copies of a snapshot, determine what a synchronous service survives.
        Some(_) if *durability != DurabilityMode::Async => "its first snapshot is durable".to_owned(),
        Some(0) => "its state is durable: it survives the loss of that node".to_owned(),
        Some(more) => {
            format!("its state is durable: it survives the loss of that node and {more} more")
        }
        None if node.peers.is_empty() && *durability != DurabilityMode::Async => {
            "its writes survive a crash or a power cut of this node".to_owned()
        }
        None if node.peers.is_empty() => {
            "nothing is protected, because this is the only node: `snapctl invite` adds another".to_owned()
        }
        None if reachable < needed => {
            format!(
                "nothing is durable yet: that needs {} reachable nodes, and there are {}",
                needed + 1,
                reachable + 1
            )
        }
        None => "no snapshot is durable yet: `snapctl status` shows when one is".to_owned(),
    };
    let mode = format!("durability is {durability} ({durability_reason})\n{}", promise(*durability));
    let mut text =
        format!("{name} runs on {primary}\n{protection}\n{mode}\n{}", describe_ports(changed, node));
    text.push_str(&describe_members(changed));
    let mut warnings = changed.warnings.clone();
    warnings.extend(changed.settings.as_ref().and_then(address_warning));
    text + &marked("warning", &warnings)
}
