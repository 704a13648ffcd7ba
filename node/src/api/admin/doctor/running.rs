//! Collects the facts that only a running daemon has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_base::error_chain;
use sustain_gossip::{Cluster, PacketSizes, PeerStatus};
use sustain_proto::ServiceName;
use sustain_proto::wire::{Call, Reply};
use tokio::task::JoinSet;

use super::facts::{Facts, Peer, PeerState};
use super::observe::{self, Known};
use crate::api::admin::capacity::shortage;
use crate::api::admin::catch_up::wait_for_peers;
use crate::api::admin::paths::peer_paths;
use crate::api::admin::state::AdminState;
use crate::blocking::blocking;
use crate::clock;
use crate::config::Consent;
use crate::failure::Failure;

/// How long a peer may take to describe itself.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a peer's version that is shown.
const VERSION_CHARS_MAX: usize = 64;

/// Peers that are asked at once.
const DESCRIBING_MAX: usize = 16;

pub(super) async fn facts(state: Arc<AdminState>) -> Result<Facts, Failure> {
    wait_for_peers(&state).await;
    let peers = peers(&state).await;
    let (config, mut problems, mut services) = (state.current_config(), state.node_problems(), Vec::new());
    for handle in state.services() {
        let (Some(settings), Some(status)) = (state.settings_of(handle.name()), handle.status().await) else {
            continue;
        };
        let no_primary = status.server.is_none().then(|| "there is no primary".to_owned());
        let problem = status.problem.map(|problem| problem.what).or(no_primary);
        problems.extend(problem.map(|what| (status.service, what)));
        let missing = Consent::missing(&settings, &config.allow).filter(|_| settings.is_created);
        let consent_remedy =
            missing.map(|missing| missing.remedy()).or_else(|| settings.network().lan_remedy());
        if let Some(remedy) = &consent_remedy {
            omit_repeated_remedy(&mut problems, handle.name(), remedy);
        }
        let (settings, runs_here) = ((*settings).clone(), status.vm_pid.is_some());
        let own = status.standbys.into_iter().find(|standby| standby.id == state.cluster.node_id());
        let proof = own.and_then(|standby| standby.proof).filter(|_| status.power.is_some());
        services.push(Known {
            settings,
            has_key: true,
            runs_here,
            consent_remedy,
            hardware: status.hardware,
            proof,
        });
    }
    let trouble = state.cluster.keeping().await.and_then(|keeping| keeping.trouble);
    blocking(move || {
        for known in &mut services {
            known.has_key = state.store.keys(&known.settings.name).can_seal();
        }
        let mut facts = observe::host(Some(&config), services, Some(state.driver.clone()));
        facts.standby_memory_bytes = 0;
        facts.memory_shortage = shortage(&state, &state.hosting.layout(&state.cluster).indispensable());
        if let Some(volume) = facts.volumes.first_mut() {
            (volume.store_bytes, volume.trouble) = (state.store.packs_bytes(), trouble);
        }
        Ok(Facts { peers: Some(peers), relay_warnings: state.cluster.relay_warnings(), problems, ..facts })
    })
    .await
}

/// Omits the problems of a service that quote a remedy, because the finding about the consent shows that remedy. Such a
/// problem may come from a peer, which reports it only as text.
fn omit_repeated_remedy(problems: &mut Vec<(ServiceName, String)>, service: &ServiceName, remedy: &str) {
    problems.retain(|(name, what)| name != service || !what.contains(remedy));
}

async fn peers(state: &AdminState) -> Vec<Peer> {
    let cluster = &state.cluster;
    let (mut asking, mut peers) = (JoinSet::new(), Vec::new());
    let statuses = cluster.peers();
    let paths = peer_paths(cluster, statuses.iter().map(|status| status.peer.id));
    for (status, path) in statuses.into_iter().zip(paths) {
        if asking.len() >= DESCRIBING_MAX {
            peers.extend(asking.join_next().await.and_then(Result::ok));
        }
        let cluster = cluster.clone();
        let is_off = !status.reachable && state.hosting.was_drained(&status.peer.id);
        asking.spawn(async move {
            let (state, packets) = if is_off {
                (PeerState::SwitchedOff, PacketSizes::Unknown)
            } else {
                (state_of(&cluster, &status).await, cluster.packet_sizes(status.peer.id).await)
            };
            Peer {
                name: status.peer.name,
                address: status.peer.address,
                path: path.describe(),
                state,
                packets,
            }
        });
    }
    peers.extend(asking.join_all().await);
    peers.sort_by(|one, other| one.name.cmp(&other.name));
    peers
}

async fn state_of(cluster: &Cluster, status: &PeerStatus) -> PeerState {
    if !status.reachable {
        let ban = status.shut_out.as_ref().map(|(reason, _)| format!("is banned: {reason}"));
        return PeerState::Unreachable(status.obstacle.clone().or(ban));
    }
    let ignored = match ServiceName::new("doctor") {
        Ok(name) => name,
        Err(error) => return PeerState::Silent(error.to_string()),
    };
    let (sent, sent_ms) = (Instant::now(), clock::wall_ms());
    match cluster.call(status.peer.id, ignored, Call::Describe, DESCRIBE_TIMEOUT).await {
        Ok(Reply::Description { wall_ms, version }) => {
            let round_trip_ms = clock::since_ms(sent);
            let own_ms = sent_ms.saturating_add(round_trip_ms / 2);
            let offset_ms = i64::try_from(i128::from(wall_ms) - i128::from(own_ms)).unwrap_or(i64::MAX);
            PeerState::Described {
                version: version.chars().take(VERSION_CHARS_MAX).collect(),
                offset_ms,
                round_trip_ms,
            }
        }
        Ok(_) => PeerState::Silent("its reply is invalid".to_owned()),
        Err(error) => PeerState::Silent(error_chain(&error)),
    }
}
