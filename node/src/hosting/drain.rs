//! Records that this node is drained, and tells whether the services could do without a node.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sustain_base::replace_file;
use sustain_proto::{NodeId, ServiceName};

use super::Hosting;

/// What the primary of a service needs from the other nodes. A standby knows only the first two fields.
#[derive(Debug, Clone, Default)]
pub(crate) struct Duty {
    /// How many members must be reachable, including the primary.
    pub(crate) members_min: usize,
    /// The reachable members, each with the member that relays its traffic.
    pub(crate) reachable: Vec<(NodeId, Option<NodeId>)>,
    /// How many voters must follow the log, and those that do.
    pub(crate) voters_min: usize,
    pub(crate) voters: Vec<NodeId>,
    /// Part of the guest's disk is still only on other nodes.
    pub(crate) is_fetching: bool,
    /// The service is not known to work here, so it may have to go to another node.
    pub(crate) is_unproven: bool,
}

/// Why a service still needs a node. The first two do not pass by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Objection {
    NoMajority,
    NoSuccessor,
    StillThere,
    Unsettled,
    Fetching,
    Unproven,
    LateVoters,
}

impl Objection {
    pub(crate) const fn is_lasting(self) -> bool {
        matches!(self, Self::NoMajority | Self::NoSuccessor)
    }

    /// The objection in words that follow the service's name.
    pub(crate) const fn words(self) -> &'static str {
        match self {
            Self::NoMajority => "would lose its majority, in which drained nodes do not count",
            Self::NoSuccessor => {
                "has no standby to go to (one that is ready, undrained and with enough memory)"
            }
            Self::StillThere => "has yet to move",
            Self::Unsettled => "has yet to resume on another node",
            Self::Fetching => "is still fetching its disk",
            Self::Unproven => "has yet to prove that it works on its primary",
            Self::LateVoters => "has too few other voters that follow its log",
        }
    }
}

impl Duty {
    /// Why the primary could not continue without these nodes.
    fn objection(&self, gone: &[NodeId]) -> Option<Objection> {
        let stays = |node: &NodeId| !gone.contains(node);
        let members = self.reachable.iter().filter(|(node, relay)| stays(node) && relay.iter().all(stays));
        if members.count() < self.members_min {
            Some(Objection::NoMajority)
        } else if self.is_fetching {
            Some(Objection::Fetching)
        } else if self.is_unproven {
            Some(Objection::Unproven)
        } else if self.voters.iter().filter(|node| stays(node)).count() < self.voters_min {
            Some(Objection::LateVoters)
        } else {
            None
        }
    }
}

impl Hosting {
    /// Stores the setting before it takes effect, because a drained machine is about to be switched off.
    pub(super) async fn set_drained(self: Arc<Self>, is_drained: bool) -> io::Result<()> {
        let store = move || {
            let file = self.drain_file();
            if is_drained {
                replace_file(&file, b"")?;
            } else if file.exists() {
                fs::remove_file(&file)?;
                fs::File::open(&self.config.run)?.sync_all()?;
            }
            self.state.lock().own.is_drained = is_drained;
            Ok(())
        };
        tokio::task::spawn_blocking(store).await?
    }

    /// The file that lists the drained peers. No service can have its name.
    fn drained_peers_file(&self) -> PathBuf {
        self.config.run.join(".drained-peers")
    }

    pub(super) fn read_drained_peers(&self) -> BTreeSet<NodeId> {
        let bytes = fs::read(self.drained_peers_file()).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Remembers whether a peer is drained, also across a restart of this node. That changes only words in the status,
    /// so the file is written in the background.
    pub(super) fn remember_drained(self: Arc<Self>, peer: NodeId, is_drained: bool) {
        let mut state = self.state.lock();
        let has_changed =
            if is_drained { state.drained_peers.insert(peer) } else { state.drained_peers.remove(&peer) };
        drop(state);
        if !has_changed {
            return;
        }
        tokio::task::spawn_blocking(move || {
            let _recording = self.recording.lock();
            let bytes = serde_json::to_vec(&self.state.lock().drained_peers).unwrap_or_default();
            if let Err(error) = replace_file(&self.drained_peers_file(), &bytes) {
                tracing::warn!(%error, "cannot record which peers are drained");
            }
        });
    }

    /// Lists what this node knows against switching `node` off, while the nodes in `gone` may be off too.
    pub(super) fn objections(&self, node: NodeId, mut gone: Vec<NodeId>) -> Vec<(ServiceName, Objection)> {
        gone.push(node);
        let state = self.state.lock();
        let plan = state.layout.without(&gone);
        let mut all = Vec::new();
        for (service, tenant) in &state.tenants {
            let mut add = |objection: Objection| all.push((service.clone(), objection));
            let duty_objection = tenant.duty.objection(&gone);
            if tenant.primary == Some(node) {
                let is_planned =
                    state.layout.guests.iter().any(|it| it.service == *service && it.primary == Some(node));
                let is_stuck = tenant.is_primary && is_planned && !plan.targets.contains_key(service);
                add(if is_stuck { Objection::NoSuccessor } else { Objection::StillThere });
            } else if !tenant.is_settled || tenant.primary.is_some_and(|primary| gone.contains(&primary)) {
                add(Objection::Unsettled);
                // The service may have no primary that could object.
                if duty_objection == Some(Objection::NoMajority) {
                    add(Objection::NoMajority);
                }
            }
            if tenant.is_primary {
                duty_objection.into_iter().for_each(add);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sick_voter_may_leave_but_neither_the_last_healthy_one_nor_a_relay() {
        let [own, healthy, sick] = [1, 2, 3].map(|byte| NodeId::from_bytes([byte; 32]));
        let reachable = vec![(own, None), (healthy, None), (sick, None)];
        let mut duty =
            Duty { members_min: 2, reachable, voters_min: 2, voters: vec![own, healthy], ..Duty::default() };
        assert_eq!(duty.objection(&[sick]), None);
        assert_eq!(duty.objection(&[healthy]), Some(Objection::LateVoters));
        assert_eq!(duty.objection(&[healthy, sick]), Some(Objection::NoMajority));
        duty.is_fetching = true;
        assert_eq!(duty.objection(&[sick]), Some(Objection::Fetching));
        duty.reachable[1].1 = Some(sick);
        assert_eq!(duty.objection(&[sick]), Some(Objection::NoMajority));
    }

    #[test]
    fn the_list_of_drained_peers_is_frozen() {
        crate::frozen::assert_values(
            "drained-peers",
            &[BTreeSet::from([NodeId::from_bytes([1; 32])])],
            |peers| serde_json::to_vec(peers).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }
}
