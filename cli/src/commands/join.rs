//! `snapctl join`: adds this machine to a cluster.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use serde_json::json;
use sustain_base::error_chain;
use sustain_gossip::{JoinError, entry_ports, is_witness};
use sustain_node::config::{self, Config, NodeConfig, ServiceSettings, save};
use sustain_node::operations::Failure;
use sustain_node::{
    Adoptable, JoinedError, NewNode, adopt, exit, lines_without_flag, offered_settings, vm_lines_without_flag,
};
use sustain_proto::address::Address;
use sustain_proto::human::quoted_path;
use sustain_proto::join::{JoinRefusal, Offered, Token, Welcome};
use sustain_proto::{Details, Fact, NodeId, ServiceName};

use super::service::{address_warning, as_command};
use crate::client::runtime;
use crate::exit_codes::EXIT_CODES;
use crate::install::{
    Addresses, CONFIG, Installation, NodeOptions, PORT, STATE, Started, machine_name, parse_address,
    parse_host,
};
use crate::output::Output;
use crate::target::read_config;

/// Default election priority. It is below those that `init` assigns, so a new node is not the first to take over.
const PRIORITY: u32 = 100;

const SECRET_DISCARDED: &str = "warning: the token is for a full node and grants no ports, so this machine discards \
                                the cluster's secret; remove it, and use a token from `snapctl invite --public-entry`";

/// Join a cluster with a token from `snapctl invite`
///
/// Generates a key in /var/lib/sustain, contacts the node that created the token, writes /etc/sustain/config.toml, and
/// starts and enables sustain.service. This requires root and systemd. If the command is interrupted, run it again.
///
/// This machine may be behind any router, and needs no port forward, as long as it can reach one member.
///
/// With --dir, the command installs nothing. It writes the key, secret, roster and configuration to DIR; start the
/// node with `snapctl node --config DIR/config.toml`.
///
/// Services made by `snapctl service create` reach the new node by themselves. The output lists the services in the
/// inviter's configuration file, and what this machine needs to run them.
///
/// Example: sudo snapctl join TOKEN --name attic --domain upstairs
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct JoinArgs {
    /// Token printed by `snapctl invite`
    token: String,

    /// Write the node's files to this directory, instead of installing it
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Node name [default: this machine's host name]
    #[arg(long)]
    name: Option<String>,

    /// IP address or host name at which other nodes reach this one (can be repeated) [default: found automatically]
    ///
    /// Give it if a router forwards a UDP port to this machine. The port is 7411 by default.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_joiner)]
    address: Vec<Given>,

    /// UDP address to listen on [default: all IPv4 and IPv6 addresses, unless the node's is on loopback]
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_address)]
    listen: Option<SocketAddr>,

    /// Failure domain, such as `upstairs`: use one label for nodes that can fail together
    #[arg(long, value_name = "LABEL", default_value = "")]
    domain: String,

    /// Election priority; higher wins
    #[arg(long, default_value_t = PRIORITY)]
    priority: u32,

    /// Also copy the services in the inviter's configuration file, if this machine can run them
    #[arg(long)]
    with_services: bool,

    /// Open only these of the ports that a token from `snapctl invite --public-entry` grants [default: all of them]
    #[arg(long, value_name = "PORTS", value_delimiter = ',', value_parser = super::invite::parse_port)]
    public_entry: Vec<NonZeroU16>,

    #[command(flatten)]
    node: NodeOptions,
}

/// A value of `--address`.
#[derive(Debug, Clone)]
enum Given {
    Host(Address),
    /// The address that the inviter sees, with this port.
    Observed(u16),
}

fn parse_joiner(text: &str) -> Result<Given, String> {
    match parse_address(text) {
        Ok(address) if address.ip().is_unspecified() => Ok(Given::Observed(address.port())),
        _ => parse_host(text).map(Given::Host),
    }
}

/// The node's addresses, and its details as the request gives them.
fn own_details(args: &JoinArgs, token: &Token, output: &Output) -> Result<(Addresses, Details), Failure> {
    let (mut hosts, mut port) = (Vec::new(), None);
    for given in args.address.iter().cloned() {
        match given {
            Given::Host(host) => hosts.push(host),
            Given::Observed(given) => port = Some(given),
        }
    }
    let addresses = Addresses::new(&hosts, args.listen, port.unwrap_or(PORT), output)?;
    let is_remote = !token.addresses.iter().any(|address| sustain_gossip::is_local(address.ip()));
    if let Some(own) = args.listen.or(addresses.first).filter(|own| is_remote && own.ip().is_loopback()) {
        return Err(Failure::new(
            exit::USAGE,
            format!("a node at {own} cannot reach the cluster, which is on other machines"),
        )
        .with_hint("omit --address and --listen; the token is still valid"));
    }
    let mismatch = |address: &SocketAddr| crate::families::warning(args.listen?, *address);
    if token.addresses.iter().all(|address| mismatch(address).is_some())
        && let Some(warning) = token.addresses.first().and_then(mismatch)
    {
        output.message(&format!("warning: {warning}"));
    }
    let port = port.unwrap_or(addresses.port);
    let (name, domain) = (args.name.clone().map_or_else(machine_name, Ok)?, args.domain.clone());
    let address = addresses.first.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, port).into());
    let mut details = Details { name, address, domain, priority: args.priority };
    details.check().map_err(|error| Failure::new(exit::USAGE, error.to_string()))?;
    if addresses.first.is_none() {
        details.address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    Ok((addresses, details))
}

/// The addresses under which the inviter lists the other members.
fn other_addresses(welcome: &Welcome, own: NodeId) -> Vec<SocketAddr> {
    let address = |fact: &Fact| match fact {
        Fact::Record(it) if it.body.node != own => Some(it.body.details.address),
        Fact::Admission(it) if it.body.node != own => Some(it.body.details.address),
        _ => None,
    };
    welcome.facts.iter().filter_map(address).collect()
}

/// A service of the cluster and its status on the new node.
#[derive(Debug, Serialize)]
struct ServiceReport {
    service: ServiceName,
    /// Whether it is in the new configuration.
    added: bool,
    problems: Vec<String>,
    /// The command that adds the service.
    command: Option<String>,
    /// What to know about the added service, or about the command that adds it.
    #[serde(skip)]
    warning: Option<String>,
}

pub(crate) fn run(args: JoinArgs, output: &Output) -> Result<u8, Failure> {
    let token: Token = args.token.parse().map_err(|error| {
        Failure::new(exit::USAGE, error_chain(&error))
            .with_hint("copy the complete token that `snapctl invite` printed")
    })?;
    let (addresses, details) = own_details(&args, &token, output)?;
    let installation = args.dir.is_none().then(|| Installation::begin(&args.node)).transpose()?;
    if let Some(installation) = &installation {
        // Fail before the token is used up.
        installation.check_new_node(&addresses)?;
    }
    let node = NewNode::prepare(args.dir.as_deref().unwrap_or(Path::new(STATE)));
    let mut node = node.map_err(|error| local_failure(&error))?;
    let runtime = runtime(&mut tokio::runtime::Builder::new_current_thread())?;
    let joined = runtime.block_on(sustain_gossip::join(&node.key, &token, details));
    let mut welcome = joined.map_err(|error| failure(&error))?;
    if !args.public_entry.is_empty() && welcome.secrets.is_some() {
        // With the secret, the node would open every port of every service.
        welcome.secrets = None;
        output.message(SECRET_DISCARDED);
    }
    let services = std::mem::take(&mut welcome.services);
    let (cluster, details, holder) =
        (welcome.cluster.clone(), welcome.details.clone(), welcome.secrets.is_none());
    let witness = is_witness(&details.domain);
    if witness && !args.domain.is_empty() {
        output.message(
            "warning: a witness stores no snapshots, so it needs no --domain; do not change it later",
        );
    }
    let seed = token.addresses.first().copied().unwrap_or(details.address);
    let listen = addresses.listen(details.address, &other_addresses(&welcome, node.key.node_id()));
    node.addresses = addresses.further;
    node.token_addresses.clone_from(&token.addresses);
    node.behind_nat = addresses.first.is_none() && !sustain_gossip::is_local(details.address.ip());
    node.public_entry = public_ports(&args, granted_ports(&welcome, node.key.node_id()), output);
    let config = node.finish((token.inviter, seed), welcome, listen);
    let mut config = config.map_err(|error| local_failure(&error))?;
    if let Some(installation) = &installation {
        installation.configure()?;
        config = CONFIG.into();
    }
    let services = adopt_services(&services, &config, args.with_services)?;
    for (service, warning) in services.iter().filter_map(|it| Some((&it.service, it.warning.as_ref()?))) {
        output.message(&format!("warning: service {service}: {warning}"));
    }
    if !holder {
        super::init::warn_of_architecture(output);
    }
    let started = installation.map(Installation::start).transpose()?;
    let value = json!({
        "cluster": cluster,
        "name": details.name,
        "id": node.key.node_id(),
        "address": details.address,
        "config": config.to_string_lossy(),
        "holder": holder,
        "witness": witness,
        "services": services,
        "status_page": started.as_ref().and_then(|started| started.status_page.as_ref()),
    });
    output.result(&value, |_| {
        let role = describe_role(witness, holder);
        let by_hand = || format!("start it with: snapctl node --config {}", quoted_path(&config));
        let next = started.as_ref().map_or_else(by_hand, Started::describe);
        let services = if witness { String::new() } else { describe_services(&services, holder) };
        format!("{} at {} {role} cluster {cluster}\n{services}{next}", details.name, details.address)
    })?;
    Ok(exit::SUCCESS)
}

/// The ports that the inviter's admission lists for the new node.
fn granted_ports(welcome: &Welcome, own: NodeId) -> BTreeSet<NonZeroU16> {
    let ports = |fact: &Fact| match fact {
        Fact::Admission(it) if it.body.node == own => entry_ports(&it.body.details.domain),
        _ => None,
    };
    welcome.facts.iter().find_map(ports).unwrap_or_default()
}

/// The ports on which the new node accepts clients without having the services' keys.
fn public_ports(args: &JoinArgs, granted: BTreeSet<NonZeroU16>, output: &Output) -> BTreeSet<NonZeroU16> {
    let wanted: BTreeSet<NonZeroU16> = args.public_entry.iter().copied().collect();
    if !granted.is_empty() && !output.is_json() {
        let ports: Vec<String> = granted.iter().map(ToString::to_string).collect();
        output.message(&format!("the other nodes restrict this one to these ports: {}", ports.join(", ")));
    }
    for port in wanted.difference(&granted) {
        output
            .message(&format!("warning: port {port} stays closed, because the invitation does not list it"));
    }
    if wanted.is_empty() { granted } else { &wanted & &granted }
}

/// The words between the new node's name and its cluster's.
const fn describe_role(is_witness: bool, is_holder: bool) -> &'static str {
    if is_witness {
        "is the witness of"
    } else if is_holder {
        "stores data for"
    } else {
        "is a node of"
    }
}

/// Checks which of the cluster's services can run here. With `add`, adds those to the configuration.
fn adopt_services(services: &[Offered], path: &Path, add: bool) -> Result<Vec<ServiceReport>, Failure> {
    let config = config::load(path).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
    services.iter().map(|offered| adopt_service(offered, path, &config, add)).collect()
}

fn adopt_service(
    offered: &Offered,
    path: &Path,
    config: &Config,
    add: bool,
) -> Result<ServiceReport, Failure> {
    let own = config.own().ok_or_else(|| {
        Failure::new(exit::FAILURE, format!("{} does not list its own node", path.display()))
    })?;
    // The node's address may be its router's.
    let own = NodeConfig { address: config.listen.unwrap_or(own.address), ..own.clone() };
    let Adoptable { service, problems } = adopt(offered, &own);
    let service = service.and_then(|_| offered_settings(offered, &own));
    let command = service.as_ref().map(|service| as_command(service, offered.has_own_secret, path));
    let mut report =
        ServiceReport { service: offered.name.clone(), added: false, problems, command, warning: None };
    report.warning = service.as_ref().and_then(manual_edits);
    let Some(service) = service.filter(|_| add && report.problems.is_empty()) else {
        return Ok(report);
    };
    let text = read_config(path)?;
    // This can fail, for example if another service on this node uses the port.
    match config::add_service(&text, path, &service.with_named_defaults(), &[]).map(|(text, _)| text) {
        Ok(text) => {
            save(path, &text).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
            (report.added, report.warning) = (true, address_warning(&service));
        }
        Err(error) => report.problems.push(error_chain(&error)),
    }
    Ok(report)
}

/// Names the keys of a service that the command which adds it leaves out, if there are any.
fn manual_edits(service: &ServiceSettings) -> Option<String> {
    let tables =
        [("[[services]]", lines_without_flag(service)), ("[services.vm]", vm_lines_without_flag(service))];
    let mut edits = Vec::new();
    for (table, lines) in tables {
        if !lines.is_empty() {
            edits.push(format!("`{}` in its {table} table", lines.join("` and `")));
        }
    }
    (!edits.is_empty()).then(|| format!("after `service add`, write {}", edits.join(", and ")))
}

fn describe_services(services: &[ServiceReport], holder: bool) -> String {
    let mut text = String::new();
    for ServiceReport { service, added, problems, command, .. } in services {
        text.push_str(&match (added, holder) {
            (true, _) => format!("service {service}: configured to run here\n"),
            (false, true) => format!("service {service}: this node stores its snapshots\n"),
            (false, false) => format!("service {service}: this node does not run it\n"),
        });
        if *added || holder {
            continue;
        }
        problems.iter().for_each(|problem| text.push_str(&format!("  {problem}\n")));
        if let Some(command) = command {
            text.push_str(&format!("  to run it here: {command}\n"));
        }
    }
    text
}

fn local_failure(error: &JoinedError) -> Failure {
    let failure = Failure::new(exit::FAILURE, error_chain(error));
    match error {
        JoinedError::Exists { .. } => {
            failure.with_hint("the directory already contains a node; choose another --dir")
        }
        _ => failure,
    }
}

const NEW_TOKEN_HINT: &str = "create another token with `snapctl invite` on a node that can run services";

fn failure(error: &JoinError) -> Failure {
    let text = error_chain(error);
    match error {
        JoinError::Unreachable { .. } => Failure::new(exit::UNREACHABLE, text).with_hint(
            "check that the inviter is running, and that it or another member is reachable over UDP; the token \
             remains valid until it is used or expires",
        ),
        JoinError::OtherNode { .. } => Failure::new(exit::FAILURE, text).with_hint(
            "the inviter may have moved, or the address belongs to another cluster; request a new token",
        ),
        JoinError::Refused(JoinRefusal::NameTaken { name }) => Failure::new(exit::USAGE, text).with_hint(format!(
            "if this machine was {name} before it was reinstalled, first run `snapctl remove {name}` on another \
             node; otherwise choose another name with --name; the token is still valid"
        )),
        JoinError::Refused(JoinRefusal::Removed) => Failure::new(exit::REMOVED, text).with_hint(format!(
            "join with a new key and a new token: move {STATE} away, or use another --dir"
        )),
        JoinError::Refused(JoinRefusal::Other { .. }) | JoinError::Here { .. } => Failure::new(exit::FAILURE, text),
        _ => Failure::new(exit::FAILURE, text).with_hint(NEW_TOKEN_HINT),
    }
}
