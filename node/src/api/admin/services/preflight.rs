//! The checks that precede a change to a definition. None of them changes anything.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use sustain_base::error_chain;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, ServiceName};
use sustain_vmdriver::{CheckError, CheckReport};
use tokio::task::JoinSet;

use crate::api::admin::state::AdminState;
use crate::blocking::blocking;
use crate::config::drivers::{driver_of, machine_of};
use crate::config::{Consent, ResolvedService, ServiceSpec};
use crate::definitions::{MemberState, State};
use crate::exit;
use crate::failure::Failure;
use crate::table::listeners::Listener;

/// How long a peer may take to say whether it runs a service.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks everything about a new service that does not depend on its files.
pub(super) async fn new_service(state: &AdminState, spec: &ServiceSpec) -> Result<(), Failure> {
    let name = &spec.service.name;
    if !state.definitions.can_author() {
        return Err(Failure::new(exit::KEY, format!("cannot create {name}: this node is storage-only"))
            .with_hint("run the command on a node that has the cluster secret"));
    }
    if state.hosting.is_drained() {
        let what = format!("cannot create {name}: it would start on this node, which is drained");
        let hint =
            format!("run the command on another node, or first `snapctl undrain {}`", state.config.name);
        return Err(Failure::new(exit::BUSY, what).with_hint(hint));
    }
    spec.check().map_err(|what| Failure::new(exit::USAGE, format!("cannot create {name}: {what}")))?;
    let settings = local(state, spec);
    name_is_free(state, name).await?;
    consent(state, &settings, None)?;
    readable(state, spec)?;
    lan(state, &settings)?;
    ports(state, &settings)?;
    if let Some(why) = spec.settings().address_refusal() {
        return Err(Failure::new(exit::USAGE, format!("cannot create {name}: {why}")));
    }
    members(state, &settings).await?;
    host(state, &settings).await?.map(drop).map_err(|error| cannot_run(name, &error_chain(&error)))
}

/// Fails if a member may be too old to read the definition.
pub(super) fn readable(state: &AdminState, spec: &ServiceSpec) -> Result<(), Failure> {
    let options = &spec.options;
    if options.keep_weekly.or(options.keep_monthly).or(options.keep_yearly).is_some() {
        state.definitions.require_upgrade()?;
    }
    Ok(())
}

/// The settings on this node.
pub(super) fn local(state: &AdminState, spec: &ServiceSpec) -> ResolvedService {
    spec.on(&state.current_config(), &state.boot_files.directory(&spec.service.name)).resolve()
}

async fn name_is_free(state: &AdminState, name: &ServiceName) -> Result<(), Failure> {
    let taken = |what: String, hint: String| Err(Failure::new(exit::USAGE, what).with_hint(hint));
    let another = || "choose another name".to_owned();
    if state.config.services.iter().any(|service| service.name == *name) {
        return taken(format!("this node's configuration already has a service {name}"), another());
    }
    state.definitions.refresh().await;
    match state.definitions.get(name).map(|definition| definition.state) {
        Some(State::Active) => {
            let hint = format!("`snapctl service set {name}` changes it; or choose another name");
            return taken(format!("a service {name} already exists"), hint);
        }
        Some(_) => {
            let hint = format!(
                "`snapctl service undelete {name}` brings it back, and `snapctl service delete {name} --purge` frees \
                 the name"
            );
            return taken(format!("the deleted service {name} still has its snapshots"), hint);
        }
        None => {}
    }
    let (store, service) = (state.store.clone(), name.clone());
    let is_stored = blocking(move || Ok(store.snapshots(Some(&service)).is_ok_and(|all| !all.is_empty())));
    if is_stored.await? || !state.cluster.known_snapshots(name).await.is_empty() {
        return taken(format!("the cluster already stores snapshots under the name {name}"), another());
    }
    match peers_running(state, name).await.first() {
        Some((_, peer)) => taken(format!("{peer} already has a service {name}"), another()),
        None => Ok(()),
    }
}

/// The reachable peers that run a driver for the service.
pub(super) async fn peers_running(state: &AdminState, name: &ServiceName) -> Vec<(NodeId, String)> {
    let mut asked = JoinSet::new();
    for status in state.cluster.peers().into_iter().filter(|status| status.reachable) {
        let (cluster, request) = (state.cluster.clone(), Request::Forks { service: name.clone() });
        asked.spawn(async move {
            let response = cluster.request(status.peer.id, request, ASK_TIMEOUT).await;
            matches!(response, Ok(Response::Forks(_))).then_some((status.peer.id, status.peer.name))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// Checks that this node allows what the service needs, except what it needed `before`.
pub(super) fn consent(
    state: &AdminState,
    settings: &ResolvedService,
    before: Option<&ServiceSpec>,
) -> Result<(), Failure> {
    let mut allowed = state.current_config().allow.clone();
    allowed.extend(before.into_iter().flat_map(|before| Consent::needed_by(&before.service)));
    match Consent::missing(settings, &allowed) {
        None => Ok(()),
        Some(missing) => Err(Failure::new(
            exit::USAGE,
            format!("{} needs {missing}, which this node does not allow", settings.name),
        )
        .with_hint(missing.remedy())),
    }
}

/// Checks that this node allows a guest on its LAN, and that no other service has that guest's address.
fn lan(state: &AdminState, settings: &ResolvedService) -> Result<(), Failure> {
    if let Some(remedy) = settings.network().lan_remedy() {
        return Err(Failure::new(exit::USAGE, "this node allows no guest on its LAN").with_hint(remedy));
    }
    mac_address(state, settings)
}

/// Checks that no other service has the MAC address of a guest on the LAN.
pub(super) fn mac_address(state: &AdminState, settings: &ResolvedService) -> Result<(), Failure> {
    let Some(mac) = settings.network().lan_mac() else { return Ok(()) };
    match other_services(state, &settings.name).iter().find(|other| other.network().lan_mac() == Some(mac)) {
        Some(other) => {
            Err(Failure::new(exit::USAGE, format!("{} already has the MAC address {mac}", other.name)))
        }
        None => Ok(()),
    }
}

/// Lists all services but one. The definitions count even if this node has not applied them yet.
fn other_services(state: &AdminState, name: &ServiceName) -> Vec<ResolvedService> {
    let in_file = state.config.file_services();
    let mut others: Vec<ResolvedService> = in_file.iter().map(|service| service.resolve()).collect();
    for definition in state.definitions.list() {
        if definition.state != State::Active {
            continue;
        }
        if let Ok(spec) = ServiceSpec::parse(&definition.settings) {
            others.push(local(state, &spec));
        }
    }
    others.retain(|other| other.name != *name);
    others
}

/// Finds a port of the service that another service uses and does not share with it, and that service.
pub(super) fn taken_port(state: &AdminState, settings: &ResolvedService) -> Option<(Listener, ServiceName)> {
    let others = other_services(state, &settings.name);
    Listener::all_of(settings).find_map(|listener| {
        let holder =
            others.iter().find(|other| Listener::all_of(other).any(|it| listener.competes_with(it)))?;
        Some((listener, holder.name.clone()))
    })
}

/// Checks that no other service has a hostname of this one on a port that they share.
pub(super) fn hostnames(state: &AdminState, settings: &ResolvedService) -> Result<(), Failure> {
    let name = &settings.name;
    for other in other_services(state, name) {
        let Some(listener) = Listener::all_of(settings).find(|it| it.is_shared_with(&other)) else {
            continue;
        };
        if let Some(hostname) = settings.hostnames.iter().find(|it| other.hostnames.contains(it)) {
            let holder = &other.name;
            let what = format!(
                "{name} cannot have the hostname {hostname} on {listener}: the service {holder} has it"
            );
            let replacement = if other.hostnames.len() == 1 { " --hostname OTHER" } else { "" };
            let hint = format!(
                "`snapctl service set {holder} --remove-hostname '{hostname}'{replacement}` frees it"
            );
            return Err(Failure::new(exit::USAGE, what).with_hint(hint));
        }
    }
    Ok(())
}

/// Checks that no other service has a port or hostname of this one, and that this node can listen on the new ports.
pub(super) fn ports(state: &AdminState, settings: &ResolvedService) -> Result<(), Failure> {
    let refusal = |listener: Listener, why: String| {
        Failure::new(exit::USAGE, format!("cannot listen on {listener}: {why}"))
            .with_hint(format!("choose another port with --forward HOST:GUEST{}", listener.suffix()))
    };
    if let Some((listener, holder)) = taken_port(state, settings) {
        let failure = refusal(listener, format!("the service {holder} uses that port"));
        if listener.is_udp {
            return Err(failure);
        }
        return Err(failure.with_hint(
            "choose another port with --forward HOST:GUEST; created services can share an address for HTTP or TLS if \
             each has a --hostname (docs/guide/clients.md#shared-ports)",
        ));
    }
    hostnames(state, settings)?;
    let others = other_services(state, &settings.name);
    let node = state.current_config();
    let current = state.settings_of(&settings.name);
    for listener in Listener::all_of(settings) {
        if current.as_ref().is_some_and(|current| listener.is_used_by(current)) {
            continue;
        }
        if others.iter().any(|other| listener.is_shared_with(other)) {
            continue;
        }
        let bound = if listener.is_udp {
            if let Some(user) = node.own_use_of_udp(listener.address) {
                return Err(refusal(listener, format!("{user} uses that port")));
            }
            UdpSocket::bind(listener.address).map(drop)
        } else {
            TcpListener::bind(listener.address).map(drop)
        };
        bound.map_err(|error| refusal(listener, error.to_string()))?;
    }
    Ok(())
}

/// Checks that enough members are reachable for the service to start.
async fn members(state: &AdminState, settings: &ResolvedService) -> Result<(), Failure> {
    let (name, members) = (&settings.name, state.definitions.members(&settings.name).await);
    let unreachable = members.iter().filter(|member| member.state == MemberState::Unreachable);
    let unreachable: Vec<&str> = unreachable.map(|member| member.name.as_str()).collect();
    let (all, reachable) = (members.len(), members.len() - unreachable.len());
    if 2 * reachable < all + usize::from(settings.needs_quorum()) {
        let what = format!("cannot create {name}: only {reachable} of {all} nodes are reachable");
        let hint = format!("start {}; `snapctl remove` removes a node that is gone", unreachable.join(", "));
        return Err(Failure::new(exit::UNREACHABLE, what).with_hint(hint));
    }
    Ok(())
}

/// Checks that every member will learn that a service becomes synchronous. One that does not may take over with a
/// minority, and its greater term would later replace the log.
pub(super) async fn all_members_reachable(state: &AdminState, name: &ServiceName) -> Result<(), Failure> {
    let members = state.definitions.members(name).await.into_iter();
    let absent = members.filter(|member| member.state == MemberState::Unreachable);
    let absent = absent.map(|member| member.name).collect::<Vec<_>>().join(", ");
    if absent.is_empty() {
        return Ok(());
    }
    let what =
        format!("{name} cannot become synchronous while members that may run it are unreachable: {absent}");
    Err(Failure::new(exit::UNREACHABLE, what)
        .with_hint("start them, or `snapctl remove` them; --force overrides this"))
}

/// Asks the service's driver whether this host can run it.
pub(super) async fn host(
    state: &AdminState,
    settings: &ResolvedService,
) -> Result<Result<CheckReport, CheckError>, Failure> {
    let (driver, machine) = (driver_of(settings, &state.driver), machine_of(settings));
    blocking(move || Ok(driver.check(&machine))).await
}

pub(super) fn cannot_run(name: &ServiceName, why: &str) -> Failure {
    Failure::new(exit::FAILURE, format!("this node cannot run {name}: {why}"))
        .with_hint("nothing was changed; `snapctl doctor` checks this host")
}
