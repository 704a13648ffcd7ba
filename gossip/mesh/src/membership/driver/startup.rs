//! Loads the roster and the invitations when a node starts.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sustain_proto::NodeId;

use super::invitations::Invitations;
use crate::config::ClusterConfig;
use crate::error::{RosterFileError, StartError};
use crate::membership::roster::{Roster, file};

/// Loads the open invitations from the file next to the roster.
pub fn invitations(config: &ClusterConfig) -> Result<Invitations, RosterFileError> {
    Invitations::load(config.roster.as_ref().map(|path| path.with_extension("invitations")))
}

/// Builds the roster from the configuration and the roster file.
pub fn roster(config: &ClusterConfig, listens: SocketAddr) -> Result<Roster, StartError> {
    let configured: BTreeMap<NodeId, _> = config.peers.iter().map(|peer| (peer.id, peer.details())).collect();
    let mut own = config.own.clone();
    if own.address.port() == 0 {
        own.address = listens;
    }
    let mut roster = Roster::new(config.key.clone(), own, configured)?;
    if let Some(path) = &config.roster {
        match file::load(path)? {
            Some(facts) => {
                let merged = roster.merge(facts);
                if let Some(why) = merged.why {
                    let (count, why) = (merged.refused, sustain_base::error_chain(&why));
                    tracing::warn!(path = %path.display(), count, why, "rejected facts in the roster file");
                }
            }
            None => {
                tracing::info!(path = %path.display(), "no roster file yet; using the configured peers");
            }
        }
        // Persist this node's record before any peer sees it, so that a version number is never reused.
        file::save(path, roster.facts().iter().collect())?;
    }
    if let Some(removed) = roster.removed(&config.key.node_id()) {
        let name = roster.members().get(&removed.by).map(|details| details.name.clone());
        return Err(StartError::Removed { by: name.unwrap_or_else(|| removed.by.short()) });
    }
    for peer in config.peers.iter().filter(|peer| roster.removed(&peer.id).is_some()) {
        tracing::warn!(name = peer.name, "the configuration lists a node that was removed from the cluster");
    }
    Ok(roster)
}
