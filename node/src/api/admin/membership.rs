//! The routes that change the cluster's membership.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_gossip::{ErrorKind, MembershipError, Peer, Ports, Restriction, is_witness};
use sustain_proto::join::Token;
use sustain_proto::limits::DOMAIN_BYTES_MAX;
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, ServiceName};
use tokio::time::{Instant, sleep, timeout};

use super::forecast::Forecast;
use super::gather;
use super::move_service::move_service;
use super::report::ServiceReport;
use super::state::AdminState;
use super::types::{InviteCall, InviteEntryCall, Invited, MoveCall, RemoveCall, Removed, Warned};
use crate::failure::Failure;
use crate::service::ServiceHandle;
use crate::{clock, exit, limits};

/// What the operator should know before a cluster of one node gets its second.
const TWO_NODES: &str = "with two nodes, the loss of either stops a synchronous service until that node returns, and \
                         loses nothing; to keep it running, add a witness with `snapctl invite --witness`";

/// Refuses a command that the other nodes would not accept from this one.
///
/// A node that was configured by hand can have services' own secret files in place of the cluster's. Its commands pass
/// unless it is restricted, because its cluster may have no other secret.
pub(super) fn require_secret(state: &AdminState, action: &str) -> Result<(), Failure> {
    let config = &state.config;
    let has_secret =
        config.secret_file.is_some() || config.services.iter().any(|service| service.secret_file.is_some());
    let why = if !has_secret {
        "it has no cluster secret"
    } else if state.cluster.restriction(state.cluster.node_id()).is_some() {
        "the other nodes know it as one that has no cluster secret"
    } else {
        return Ok(());
    };
    Err(Failure::new(exit::KEY, format!("this node cannot {action}: {why}"))
        .with_hint("run the command on a node that can run services"))
}

/// Creates an invitation.
pub(super) async fn invite(state: Arc<AdminState>, call: InviteCall) -> Result<Warned<Invited>, Failure> {
    if call.holder {
        let restriction = Restriction { is_witness: false, ports: Ports::new() };
        return invite_keyless(&state, restriction, call.valid_ms).await;
    }
    require_secret(&state, "admit members")?;
    if state.config.secret_file.is_none() {
        return Err(Failure::new(exit::USAGE, "this node has no cluster secret to share").with_hint(
            "invite a storage-only node with `--holder`, or invite on a node that has a `secret-file`",
        ));
    }
    let token = state.cluster.invite(false, Duration::from_millis(call.valid_ms)).await;
    let mut invited = invited(&state, token.map_err(|error| failure(&error))?, call).await?;
    if state.cluster.peers().is_empty() {
        invited.warnings.push(TWO_NODES.to_owned());
    }
    Ok(invited)
}

/// Creates an invitation for a witness, which never receives the secret.
pub(super) async fn invite_witness(
    state: Arc<AdminState>,
    call: InviteCall,
) -> Result<Warned<Invited>, Failure> {
    invite_keyless(&state, Restriction { is_witness: true, ports: Ports::new() }, call.valid_ms).await
}

/// Creates an invitation for a witness or a storage-only node that may pass clients to some ports.
pub(super) async fn invite_entry(
    state: Arc<AdminState>,
    call: InviteEntryCall,
) -> Result<Warned<Invited>, Failure> {
    let restriction = Restriction { is_witness: !call.holder, ports: call.ports };
    let excess = restriction.label().len().saturating_sub(DOMAIN_BYTES_MAX);
    if excess > 0 {
        return Err(Failure::new(
            exit::USAGE,
            format!("the list of ports is too long by {excess} characters"),
        )
        .with_hint("8 to 12 ports fit; services with a --hostname can share ports 80 and 443"));
    }
    invite_keyless(&state, restriction, call.valid_ms).await
}

async fn invite_keyless(
    state: &AdminState,
    restriction: Restriction,
    valid_ms: u64,
) -> Result<Warned<Invited>, Failure> {
    require_secret(state, "admit members")?;
    if restriction.is_witness {
        check_new_witness(state)?;
    }
    let token = state.cluster.invite_keyless(restriction, Duration::from_millis(valid_ms)).await;
    invited(state, token.map_err(|error| failure(&error))?, InviteCall { holder: true, valid_ms }).await
}

fn check_new_witness(state: &AdminState) -> Result<(), Failure> {
    let mut peers = state.cluster.peers().into_iter().map(|status| status.peer);
    if let Some(Peer { name, .. }) = peers.find(|peer| is_witness(&peer.domain)) {
        return Err(Failure::new(exit::USAGE, format!("the cluster already has the witness {name}"))
            .with_hint(format!("to replace it, first run `snapctl remove {name}`")));
    }
    Ok(())
}

/// Describes a new invitation, with its consequences for the services.
async fn invited(state: &AdminState, token: Token, call: InviteCall) -> Result<Warned<Invited>, Failure> {
    let InviteCall { holder, valid_ms } = call;
    let text = token.to_text().map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    let expires_ms = clock::wall_ms().saturating_add(valid_ms);
    let mut warnings = Vec::new();
    for forecast in timeout(limits::FORECAST_TIMEOUT, Forecast::all(state, None)).await.unwrap_or_default() {
        let after = forecast.with_newcomer();
        if after.stops() && !forecast.now().stops() {
            let warning = after.warning(&forecast.service);
            warnings.extend(warning.map(|what| format!("between the new node's join and its start, {what}")));
        }
    }
    Ok(Warned { result: Invited { token: text, expires_ms, holder, addresses: token.addresses }, warnings })
}

/// Removes a node, after it has handed its services over. A forced removal waits for nothing from the node, whose key
/// may be stolen.
pub(super) async fn remove(state: Arc<AdminState>, call: RemoveCall) -> Result<Warned<Removed>, Failure> {
    let RemoveCall { node, force, dry_run } = call;
    require_secret(&state, "remove members")?;
    let peer = find(&state, &node)?;
    let forecasts = Forecast::all(&state, Some(peer.id));
    let forecasts = if force {
        timeout(limits::FORECAST_TIMEOUT, forecasts).await.unwrap_or_default()
    } else {
        forecasts.await
    };
    let handovers = if force { Vec::new() } else { plan_removal(&state, &peer, &forecasts)? };
    let warnings = removal_warnings(&peer, &forecasts, force);
    if !dry_run {
        if !handovers.is_empty() {
            hand_over(&state, &peer, handovers).await?;
        }
        state.cluster.remove(peer.id).await.map_err(|error| failure(&error))?;
    }
    Ok(Warned {
        result: Removed { id: peer.id, name: peer.name, address: peer.address.to_string() },
        warnings,
    })
}

fn removal_warnings(peer: &Peer, forecasts: &[Forecast], force: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    for forecast in forecasts {
        if forecast.primary == Some(peer.id) {
            let fate = if force { "stops there without a handover" } else { "moves to another node first" };
            warnings.push(format!("{} is the primary of {}, which {fate}", peer.name, forecast.service));
        }
        let warning = forecast.without(peer.id).warning(&forecast.service);
        warnings.extend(warning.map(|what| format!("without {}, {what}", peer.name)));
    }
    warnings
}

/// Whether `text` is the node's name, or a prefix of its ID of at least four characters.
pub(super) fn is_named(text: &str, id: &NodeId, name: &str) -> bool {
    name == text || (text.len() >= 4 && id.to_string().starts_with(text))
}

/// Finds the single peer that `text` names.
fn find(state: &AdminState, text: &str) -> Result<Peer, Failure> {
    let own = state.cluster.node_id();
    if is_named(text, &own, &state.config.name) {
        return Err(Failure::new(
            exit::USAGE,
            "a node cannot remove itself: that would also remove the nodes it admitted",
        )
        .with_hint("run `snapctl remove` on another node, with that node's --config"));
    }
    let peers = state.cluster.peers().into_iter().map(|status| status.peer);
    let mut found: Vec<Peer> = peers.filter(|peer| is_named(text, &peer.id, &peer.name)).collect();
    match (found.pop(), found.len()) {
        (Some(peer), 0) => Ok(peer),
        (Some(_), _) => Err(Failure::new(exit::USAGE, format!("several nodes match {text}"))
            .with_hint("use the node's ID, which `snapctl status --json` shows in full")),
        (None, _) => {
            let has_name =
                |removed: &sustain_gossip::membership::RemovedNode| removed.name.as_deref() == Some(text);
            let was_removed =
                state.cluster.removed().into_iter().any(|(id, it)| has_name(&it) || id.to_string() == text);
            let what = if was_removed { "was already removed" } else { "is not a member of this cluster" };
            Err(Failure::new(exit::NOT_FOUND, format!("{text} {what}"))
                .with_hint("`snapctl status` lists the members"))
        }
    }
}

/// Returns the handovers that must precede a removal, or refuses a removal that requires `--force`.
fn plan_removal(state: &AdminState, peer: &Peer, forecasts: &[Forecast]) -> Result<Vec<MoveCall>, Failure> {
    let peers = state.cluster.peers();
    if peers.len() == 1 {
        return Err(Failure::new(exit::USAGE, format!("{} is the last other node", peer.name))
            .with_hint("`--force` removes it anyway; nothing is durable on a single node"));
    }
    let absent: Vec<&str> = peers.iter().filter(|it| !it.reachable).map(|it| it.peer.name.as_str()).collect();
    let has_other_witness = state.cluster.witnesses().iter().any(|witness| *witness != peer.id);
    let mut handovers = Vec::new();
    for forecast in forecasts {
        let service = &forecast.service;
        if has_other_witness && forecast.needs_majority && !forecast.has_current_primary() {
            let name = &peer.name;
            let what = format!(
                "cannot remove {name}: {service} has no primary that serves, and {name} may have its newest data"
            );
            let hint =
                format!("start {name} if you can; `--force` removes it anyway, and it can never return");
            return Err(Failure::new(exit::USAGE, what).with_hint(hint));
        }
        if forecast.primary == Some(peer.id) {
            if absent.contains(&peer.name.as_str()) {
                let remedy = "it is unreachable, so wait until another node has taken over";
                return Err(still_primary(peer, service, remedy));
            }
            if state.table.handle(service).is_none() {
                let remedy = format!(
                    "this node does not run {service} and cannot move it, so run the command on one of its standbys"
                );
                return Err(still_primary(peer, service, &remedy));
            }
            let Some(successor) = forecast.successor else {
                let remedy = "no standby can take over, and `snapctl status` shows what each lacks";
                return Err(still_primary(peer, service, remedy));
            };
            handovers.push(MoveCall { service: service.clone(), to: successor.to_string() });
        }
        let after = forecast.without(peer.id);
        if after.stops() && !forecast.now().stops() {
            let why = after.warning(service).unwrap_or_default();
            let remedy = if absent.is_empty() {
                "first repair the other nodes: `snapctl status --verbose` shows what each lacks".to_owned()
            } else {
                format!(
                    "first start {}, or `snapctl remove` each node that is gone for good or was reinstalled",
                    absent.join(", ")
                )
            };
            return Err(Failure::new(exit::USAGE, format!("cannot remove {}: without it, {why}", peer.name))
                .with_hint(format!("{remedy}; `--force` removes {} anyway", peer.name)));
        }
    }
    Ok(handovers)
}

fn still_primary(peer: &Peer, service: &ServiceName, remedy: &str) -> Failure {
    Failure::new(exit::USAGE, format!("{} is the primary of {service}", peer.name))
        .with_hint(format!("{remedy}; `--force` removes it anyway, which stops its VM"))
}

/// Moves services away from a node, and checks that the node can still be removed afterwards.
async fn hand_over(state: &Arc<AdminState>, peer: &Peer, handovers: Vec<MoveCall>) -> Result<(), Failure> {
    for call in handovers {
        let handle = state.handle_of(&call.service)?;
        let moving = move_service(state.clone(), call).await;
        let moving = moving.map_err(|failure| still_primary(peer, handle.name(), &failure.error))?;
        while timeout(limits::REMOVAL_HANDOVER_TIMEOUT, wait_until_durable(state, &handle, moving.id))
            .await
            .is_err()
        {
            // The primary bounds the time for which it sends a guest's memory.
            if ServiceReport::of(&handle)
                .await
                .is_some_and(|it| it.status.disk_only && it.status.handing_over)
            {
                continue;
            }
            let what = format!(
                "{} was not removed: {} is not durable on {} yet",
                peer.name, moving.service, moving.to
            );
            return Err(Failure::new(exit::BUSY, what)
                .with_hint("run the command again when `snapctl status` shows the service as safe"));
        }
    }
    // The voters need a moment to follow a new primary.
    let deadline = Instant::now() + limits::MOVE_START_PATIENCE;
    loop {
        match plan_removal(state, peer, &Forecast::all(state, Some(peer.id)).await).map(|mut left| left.pop())
        {
            Ok(None) => return Ok(()),
            Ok(Some(call)) => return Err(still_primary(peer, &call.service, "run the command again")),
            Err(failure) if Instant::now() >= deadline => return Err(failure),
            Err(_) => sleep(limits::MOVE_RETRY).await,
        }
    }
}

/// Waits until a snapshot that the new primary has taken is durable, or until that primary has a stopped service.
async fn wait_until_durable(state: &AdminState, handle: &ServiceHandle, primary: NodeId) {
    loop {
        sleep(limits::MOVE_RETRY).await;
        let Some(ServiceReport { status, .. }) = ServiceReport::of(handle).await else { continue };
        if status.server != Some(primary) {
            continue;
        }
        let known = gather::sorted(state, handle.name()).await.unwrap_or_default();
        let is_durable = known
            .iter()
            .any(|(_, held)| Some(held.term) == status.term && Some(held.seq) <= status.durable_seq);
        if is_durable || status.power == Some(PowerState::Stopped) {
            return;
        }
    }
}

pub(super) fn failure(error: &MembershipError) -> Failure {
    let exit_code = match error.kind() {
        ErrorKind::NotFound => exit::NOT_FOUND,
        ErrorKind::Refused => exit::USAGE,
        _ => exit::FAILURE,
    };
    Failure::new(exit_code, error_chain(error))
}
