//! `snapctl service set`: changes a created service on all nodes.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use clap::Args;
use serde::Serialize;
use sustain_node::admin::services::{Changed, Editable, SetCall};
use sustain_node::config::{
    Bytes, DurabilityMode, Duration, Hostname, ProbeConfig, ServiceConfig, ServiceSettings, ServiceSpec,
    ServiceType,
};
use sustain_node::operations::Failure;
use sustain_node::{exit, names_hardware, routes};
use sustain_proto::ServiceName;
use sustain_vmdriver::Accel;

use super::changed::{describe_members, describe_ports, editable, ports_differ};
use super::clients::{ClientArgs, address_warning};
use super::definition::{accel, merge_config};
use super::durability::{await_switch, promise, warn_of_small_cluster};
use super::explain::{marked, merge_problem};
use super::forward::{self, ForwardArg, GuestPorts};
use super::options::{SpecArgs, assign};
use super::power::{self, ShutdownArgs};
use super::seed::SeedArgs;
use crate::client::Client;
use crate::commands::rollback::exit_code;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Change a created service
///
/// Run it on any node that has the cluster secret. Ports, interval, retention, probe, type and tolerance change without
/// interrupting the guest or its clients. Memory, CPUs, disk size and other hardware need a clean restart of the guest,
/// which the command performs after confirmation. Type, tolerance, --durability, --site-durability and
/// --minority-takeover need a majority of the nodes, and a stronger durability needs all, unless --force is given.
///
/// Without options, the command confirms the current settings, which settles an edit conflict.
///
/// Example: snapctl service set web --memory 2G --disk-size 8G
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct SetArgs {
    /// Service name
    name: ServiceName,

    /// Forward a port or a range, with /udp for UDP, replacing any of that protocol with the same host or guest port
    /// (can be repeated)
    #[arg(long = "forward", value_name = "[HOST:]GUEST")]
    forwards: Vec<ForwardArg>,

    /// Stop forwarding to these guest ports, such as 25, 53/udp or 6000-6009 (can be repeated)
    #[arg(long = "remove-forward", value_name = "GUEST")]
    removed_forwards: Vec<GuestPorts>,

    #[command(flatten)]
    clients: ClientArgs,

    /// Stop sending a PROXY protocol header to this guest port (can be repeated)
    #[arg(long = "remove-proxy-protocol", value_name = "GUEST")]
    removed_proxy_ports: Vec<NonZeroU16>,

    /// What a failover keeps: sync (all acknowledged writes), disk (what the guest has synced) or async (a snapshot)
    ///
    /// An interval that has the default of the previous mode gets that of the new one: 5s for sync and disk, 1s for
    /// async. See docs/guide/durability.md.
    #[arg(long, value_name = "MODE")]
    durability: Option<DurabilityMode>,

    /// Time between snapshots
    #[arg(long, value_name = "TIME")]
    interval: Option<Duration>,

    /// Number of node losses that a durable snapshot survives, besides the primary, or `auto`
    #[arg(long, value_name = "N", value_parser = |text: &str| or_keyword::<u32>(text, "auto"))]
    tolerance: Option<OrKeyword<u32>>,

    /// Behaviour during a network partition: 0, 1, 2 or 3
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<ServiceType>,

    /// Program that merges two branches after a partition, or `none`
    #[arg(long, value_name = "PROGRAM", value_parser = |text: &str| or_keyword::<String>(text, "none"))]
    merge_helper: Option<OrKeyword<String>>,

    /// Health check: `tcp`, `http:/PATH`, `banner:TEXT`, `command:/PROGRAM` or `none`
    #[arg(long, value_name = "PROBE", value_parser = |text: &str| or_keyword::<ProbeConfig>(text, "none"))]
    probe: Option<OrKeyword<ProbeConfig>>,

    /// Interval between drills on each standby, or `never`
    #[arg(long, value_name = "TIME", value_parser = |text: &str| or_keyword::<Duration>(text, "never"))]
    drill_every: Option<OrKeyword<Duration>>,

    /// Remove the ISO image from the drive, and from later snapshots
    #[arg(long)]
    eject: bool,

    #[command(flatten)]
    seed: SeedArgs,

    #[command(flatten)]
    vm: VmArgs,

    #[command(flatten)]
    spec: SpecArgs,

    /// Give up this hostname; without any, the service needs its ports to itself (can be repeated)
    #[arg(long = "remove-hostname", value_name = "NAME")]
    removed_hostnames: Vec<Hostname>,

    /// Leave new hardware pending until the next `service restart` or `service start`
    #[arg(long)]
    no_restart: bool,

    /// Fail if the guest has not powered off, or a switch of mode is not complete, after this time [default: 3m]
    #[arg(long, value_name = "TIME", value_parser = crate::sizes::timeout)]
    timeout: Option<std::time::Duration>,

    /// Change the type, tolerance or durability although too few nodes are reachable
    #[arg(long)]
    force: bool,

    /// Switch to async although the primary or a majority of the nodes is missing; acknowledged writes may be lost
    #[arg(long, requires = "force", requires = "durability")]
    accept_data_loss: bool,

    #[command(flatten)]
    confirm: Confirm,
}

/// The options that only a service with a VM accepts.
#[derive(Debug, Args, Serialize)]
struct VmArgs {
    /// Memory of the VM
    #[arg(long, value_name = "SIZE")]
    memory: Option<Bytes>,

    /// Number of virtual CPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    cpus: Option<u32>,

    /// Kernel command line, for a service that was created with --kernel
    #[arg(long, value_name = "TEXT")]
    kernel_args: Option<String>,

    /// Accelerator: kvm or tcg (emulation)
    #[arg(long, value_parser = accel)]
    accel: Option<Accel>,

    /// Allow the VM to open connections
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    outbound: Option<bool>,
}

/// A value, or none for the keyword that stands for its absence.
#[derive(Debug, Clone)]
struct OrKeyword<T>(Option<T>);

fn or_keyword<T: FromStr<Err: std::fmt::Display>>(text: &str, keyword: &str) -> Result<OrKeyword<T>, String> {
    let value = (text != keyword).then(|| text.parse()).transpose();
    value.map(OrKeyword).map_err(|error| format!("{error}; `{keyword}` is also accepted"))
}

impl SetArgs {
    fn apply(&self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        if let Some(mode) = self.durability {
            spec.set_durability(mode);
        }
        let mut settings = spec.settings();
        self.spec.apply(&mut settings)?;
        self.apply_ports(&mut settings)?;
        let service = &mut settings.config;
        service.interval = self.interval.unwrap_or(service.interval);
        service.kind = self.kind.unwrap_or(service.kind);
        if let Some(OrKeyword(interval)) = self.drill_every {
            service.drill_every = interval;
        }
        if let Some(OrKeyword(tolerance)) = self.tolerance {
            service.tolerance = tolerance.unwrap_or(ServiceConfig::default_tolerance());
            settings.adapts_tolerance = tolerance.is_none();
        }
        if let Some(OrKeyword(helper)) = &self.merge_helper {
            let is_on_host = service.command.is_some();
            service.merge = helper.as_deref().map(|helper| merge_config(helper, is_on_host)).transpose()?;
            merge_problem(service).map_or(Ok(()), |what| Err(Failure::new(exit::USAGE, what)))?;
        }
        if self.eject && settings.hardware.iso.take().is_none() {
            return Err(Failure::new(exit::USAGE, format!("{} has no ISO image to eject", self.name)));
        }
        assign(&mut settings, &self.vm)?;
        *spec = ServiceSpec::from(settings);
        if let Some(OrKeyword(probe)) = &self.probe {
            super::probe::choose(spec, probe.clone());
        }
        self.spec.adjust(spec)
    }

    fn apply_ports(&self, service: &mut ServiceSettings) -> Result<(), Failure> {
        let tcp = &mut service.config.forwards;
        let options = &mut service.options;
        for port in &self.removed_proxy_ports {
            if !options.proxy_protocol.contains(port) {
                return Err(Failure::new(
                    exit::USAGE,
                    format!("port {port} of {} gets no PROXY header", self.name),
                )
                .with_hint(GUEST_PORT_HINT));
            }
        }
        for port in &self.removed_forwards {
            let before = tcp.len() + options.udp_forwards.len();
            tcp.retain(|forward| port.is_udp || !port.contains(forward.guest_port));
            options.udp_forwards.retain(|forward| !port.is_udp || !port.contains(forward.guest_port));
            if tcp.len() + options.udp_forwards.len() == before {
                return Err(Failure::new(
                    exit::USAGE,
                    format!("no port is forwarded to port {port} of {}", self.name),
                )
                .with_hint(GUEST_PORT_HINT));
            }
        }
        let (new_tcp, new_udp) = forward::by_protocol(&self.forwards);
        replace_forwards(tcp, &new_tcp, |forward| (forward.listen, forward.guest_port));
        replace_forwards(&mut options.udp_forwards, &new_udp, |forward| (forward.listen, forward.guest_port));
        options.proxy_protocol.retain(|port| {
            !self.removed_proxy_ports.contains(port) && tcp.iter().any(|forward| forward.guest_port == *port)
        });
        super::hostnames::remove(service, &self.removed_hostnames)?;
        self.clients.apply(service)
    }
}

const GUEST_PORT_HINT: &str = "give the guest's port; `snapctl service ls` lists the forwards";

/// Adds forwards, each in place of those with the same host or guest port. A replaced forward keeps its position,
/// because the first one is the service's main port.
fn replace_forwards<T: Clone>(forwards: &mut Vec<T>, new: &[T], ends: fn(&T) -> (SocketAddr, NonZeroU16)) {
    let mut unplaced = new.to_vec();
    for old in std::mem::take(forwards) {
        let replaces = |new: &T| ends(new).0 == ends(&old).0 || ends(new).1 == ends(&old).1;
        match unplaced.iter().position(replaces) {
            Some(position) => forwards.push(unplaced.remove(position)),
            None if new.iter().any(replaces) => {}
            None => forwards.push(old),
        }
    }
    forwards.extend(unplaced);
}

/// Describes what a change means for the addresses that the guest sees.
fn describe_addresses(new: &ServiceSettings, old: &ServiceSettings) -> String {
    if new.has_real_addresses() && !old.has_real_addresses() {
        return format!(
            "new connections have their clients' addresses; the guest may be unable to answer them until it renews \
             its DHCP lease or reboots (`snapctl service restart {}`)\n",
            new.name
        );
    }
    marked("warning", address_warning(new).filter(|_| !old.hides_addresses()).as_slice())
}

/// Whether the service runs with other hardware than its settings describe.
fn is_pending(client: &Client, name: &ServiceName) -> Result<bool, Failure> {
    Ok(client.status()?.service(name).is_some_and(|service| service.status.needs_restart()))
}

/// Names the hardware that a restart would change, or nothing if the command needs no restart.
fn new_hardware(
    client: &Client,
    args: &SetArgs,
    new: &ServiceSpec,
    old: &ServiceSpec,
) -> Result<String, Failure> {
    let hardware = new.hardware_changes(old).join(", ");
    // The same command may have changed the settings before, and then failed to restart the guest.
    if hardware.is_empty()
        && (names_hardware(&args.vm) || names_hardware(&args.spec))
        && is_pending(client, &args.name)?
    {
        return Ok("hardware".to_owned());
    }
    Ok(hardware)
}

/// Restarts the service for its new hardware, and describes the result.
fn restart(client: &Client, args: &SetArgs, hardware: &str, output: &Output) -> Result<String, Failure> {
    let name = &args.name;
    let shutdown = ShutdownArgs { timeout: args.timeout, force: false };
    let outcome = power::reboot(client, name, shutdown, output).map_err(|failure| Failure {
        error: format!("the settings of {name} were changed, but are not in effect: {}", failure.error),
        ..failure
    })?;
    let when = if outcome.changed { "has restarted" } else { "is stopped, and will start" };
    Ok(format!("{name} {when} with its new {hardware}\n"))
}

/// Describes what has changed in the way that clients reach the service.
fn describe_clients(
    client: &Client,
    changed: &Changed,
    new: &ServiceSettings,
    old: &ServiceSettings,
) -> Result<String, Failure> {
    let mut text = String::new();
    if ports_differ(new, old) {
        text.push_str(&describe_ports(changed, &client.status()?));
    }
    Ok(text + &describe_addresses(new, old))
}

pub(super) fn run(args: SetArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (client, name) = (selection.client()?, &args.name);
    let Editable { definition, spec: old, .. } = editable(&client, name)?;
    let mut call = SetCall::new(definition.target(), old.clone());
    args.apply(&mut call.spec)?;
    super::cpu::follow_accelerator(&mut call.spec, &old);
    super::cpu::resolve(&mut call.spec, &client, output)?;
    let hardware = new_hardware(&client, &args, &call.spec, &old)?;
    let is_unchanged = call.spec == old && definition.conflicts.is_empty();
    let restarts = !hardware.is_empty() && !args.no_restart;
    (call.force, call.dry_run) = (args.force, true);
    call.accept_data_loss = args.accept_data_loss;
    let mut changed = client.post(routes::SET_SERVICE, &call)?;
    if let Some(size) = call.spec.hardware.disk_size
        && call.spec.options.compose
        && !hardware.is_empty()
    {
        super::large_disk::check_growth(&client, name, size.get(), selection, output)?;
    }
    let announced = super::forecast::announce(&changed.warnings, output);
    let mode = Some(call.spec.settings().durability()).filter(|mode| *mode != old.settings().durability());
    if mode.is_some_and(|mode| mode != DurabilityMode::Async) {
        warn_of_small_cluster(&client, output)?;
    }
    let seed = args.seed.checked_call(&client, &call.spec.settings(), args.timeout, output)?;
    if seed.is_some() {
        args.confirm.ask(
            &format!("{name} restarts, and cloud-init sets it up anew, with new SSH host keys"),
            output,
        )?;
    } else if restarts {
        args.confirm
            .ask(&format!("if {name} is running, it restarts to apply its new {hardware}"), output)?;
    }
    if !is_unchanged {
        call.dry_run = false;
        changed = client.post(routes::SET_SERVICE, &call)?;
    }
    let mut text = match &changed.definition {
        Some(definition) if !is_unchanged => {
            format!("changed {name}; its definition is at version {}\n", definition.version)
        }
        _ if seed.is_some() => String::new(),
        _ => format!("{name} already has these settings\n"),
    };
    if let Some(mode) = mode {
        let interval = call.spec.service.interval;
        text.push_str(&format!(
            "durability is {mode}, with a snapshot every {interval}\n{}\n",
            promise(mode)
        ));
    }
    if let Some(mode) = args.durability {
        await_switch(&client, name, (old.settings().durability(), mode), args.timeout, output)?;
    }
    if let Some(seed) = &seed {
        if let Some(outcome) = client.post(routes::REPLACE_SEED, seed)? {
            exit_code(&outcome, output);
        }
        text.push_str(&format!("{name} has booted with its new cloud-init seed\n"));
    } else if restarts {
        text.push_str(&restart(&client, &args, &hardware, output)?);
    } else if !hardware.is_empty() {
        text.push_str(&format!("pending until `snapctl service restart {name}`: {hardware}\n"));
    }
    text.push_str(&describe_clients(&client, &changed, &call.spec.settings(), &old.settings())?);
    output.result(&changed, |changed| {
        text + &describe_members(changed) + &announced.remaining(&changed.warnings)
    })?;
    Ok(exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        set: SetArgs,
    }

    /// Applies options, and returns what the command says about addresses.
    fn set(spec: &mut ServiceSpec, words: &str) -> Result<String, String> {
        let old = spec.settings();
        Line::parse_from(format!("set a {words}").split(' '))
            .set
            .apply(spec)
            .map_err(|failure| failure.error)?;
        Ok(describe_addresses(&spec.settings(), &old))
    }

    fn spec() -> ServiceSpec {
        let service = "name = 'a'\nfirst-server = 'a'\nvm = { memory = '1GiB', disk = 'd' }";
        ServiceSpec::new(toml::from_str(service).unwrap())
    }

    #[test]
    fn options_reach_the_settings_of_their_names() {
        let mut spec = spec();
        let words = "--memory 1.5G --cpus 2 --kernel-args quiet --accel tcg --outbound --disk-size 3G --cpu max \
                     --machine q35 --cold-boot --idle-interval 60s --keep-last 1 --keep-hourly 2 --keep-daily 3 \
                     --rebase-after 4 --minority-takeover=false --site-durability --max-connections 5";
        set(&mut spec, words).unwrap();
        let expected = "adapts-tolerance = true
            is-cpu-chosen = true
            hardware = { disk-size = '3G', cpu = 'max', machine = 'q35', cold-boot = true }
            options = { idle-interval = '60s', minority-takeover = false, site-durability = true, max-connections = 5 }
            [service]
            name = 'a'\nfirst-server = 'a'\nkeep-last = 1\nkeep-hourly = 2\nkeep-daily = 3\nrebase-after = 4
            vm = { memory = '1.5G', cpus = 2, kernel-args = 'quiet', accel = 'tcg', outbound = true, disk = 'd' }";
        assert_eq!(spec, toml::from_str(expected).unwrap());
    }

    #[test]
    fn the_keys_of_probes_forwards_and_elections_have_options() {
        let mut spec = spec();
        for words in
            ["--probe-failures 2", "--refusal 25=later", "--merge-timeout 1s", "--command-start-timeout 1s"]
        {
            assert!(set(&mut spec, words).unwrap_err().contains("a has no"), "{words}");
        }
        let words = "--hold 1s --election newest --lost-after 2s --rebase-delta-percent 3 --rebase-dead-percent 4 \
                     --forward 25 --refusal 25=later --probe tcp --probe-port 25 --probe-interval 6s \
                     --probe-timeout 7s --probe-failures 8 --probe-start-timeout 9s --merge-helper /m \
                     --merge-timeout 10s";
        set(&mut spec, words).unwrap();
        set(&mut spec, "--probe banner:220").unwrap();
        let expected = "name = 'a'\nfirst-server = 'a'\nhold = '1s'\nelection = 'newest'\nlost-after = '2s'
            rebase-delta-percent = 3\nrebase-dead-percent = 4\nvm = { memory = '1GiB', disk = 'd' }
            forwards = [{ listen = '0.0.0.0:25', guest-port = 25, refusal = 'later' }]
            merge = { helper = '/m', timeout = '10s' }\nrebase-after = 200\nkeep-hourly = 24\nkeep-daily = 7
            probe = { banner = '220', port = 25, interval = '6s', timeout = '7s', failures = 8, start-timeout = '9s' }";
        assert_eq!(spec.service, toml::from_str(expected).unwrap());
    }

    #[test]
    fn an_application_returns_to_the_probe_of_its_appliance() {
        let mut spec = spec();
        spec.options.compose = true;
        spec.service.probe = Some(sustain_node::appliance_probe());
        let before = spec.clone();
        set(&mut spec, "--probe http:/").unwrap();
        assert_eq!(spec.service.probe.as_ref().unwrap().port, None);
        set(&mut spec, "--probe none").unwrap();
        assert_eq!(spec, before);
    }

    #[test]
    fn tcp_and_udp_forwards_with_one_number_are_independent() {
        let mut spec = spec();
        set(&mut spec, "--forward 53 --forward 53/udp --proxy-protocol 53").unwrap();
        set(&mut spec, "--forward 5353:53/udp --proxy-protocol 53").unwrap();
        let udp: Vec<u16> = spec.options.udp_forwards.iter().map(|it| it.listen.port()).collect();
        assert_eq!((spec.service.forwards[0].listen.port(), udp), (53, vec![5353]));
        set(&mut spec, "--remove-forward 53/udp").unwrap();
        assert_eq!(toml::to_string(&spec.options).unwrap(), "proxy-protocol = [53]\n");
        let error = set(&mut spec, "--remove-forward 53/udp").unwrap_err();
        assert_eq!(error, "no port is forwarded to port 53/udp of a");
        set(&mut spec, "--remove-forward 53").unwrap();
        assert_eq!(spec, self::spec(), "the header goes with its port");
    }

    #[test]
    fn a_range_of_forwards_is_removed_in_part() {
        let mut spec = spec();
        set(&mut spec, "--forward 10-13 --forward 10-13/udp").unwrap();
        set(&mut spec, "--remove-forward 11-12/udp").unwrap();
        let udp: Vec<u16> = spec.options.udp_forwards.iter().map(|it| it.listen.port()).collect();
        assert_eq!(udp, [10, 13]);
        assert_eq!(spec.service.forwards.len(), 4);
        assert!(set(&mut spec, "--remove-forward 11-12/udp").unwrap_err().contains("11-12/udp"));
    }

    #[test]
    fn a_change_of_the_visible_addresses_is_explained() {
        let mut spec = spec();
        assert_eq!(set(&mut spec, "--forward 25 --proxy-protocol 25").unwrap(), "");
        assert!(set(&mut spec, "--remove-proxy-protocol 25").unwrap().contains("open relay"));
        assert!(set(&mut spec, "--remove-proxy-protocol 25").unwrap_err().contains("no PROXY header"));
        assert!(set(&mut spec, "--client-addresses real").unwrap().contains("DHCP lease"));
        assert_eq!(set(&mut spec, "--max-connections 5").unwrap(), "");
        assert!(
            set(&mut spec, "--client-addresses hidden").unwrap().contains("set client-addresses to real")
        );
    }
}
