//! What the nodes know of each other's part in holding the cluster's address. `api::address` acts on it.

pub(crate) mod choice;
pub(crate) mod helper;
pub(crate) mod network;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;

use self::choice::Claim;
use self::helper::Helper;
use self::network::{Place, locate};
use super::Hosting;
use crate::config::Config;

/// For how long a claim counts. Its node repeats it three times as often.
pub(crate) const CLAIM_LIFE: Duration = Duration::from_secs(6);

/// A device that sleeps may miss a probe.
const PROBES: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<NodeId, (Claim, Instant)>);

/// What a node finds out about an address that is to become the cluster's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fitness {
    Free,
    Used,
    /// The node cannot hold it, for this reason.
    Unable(String),
}

/// The interface on which this node would hold an address, or why it cannot.
pub(crate) fn interface_for(config: &Config, address: Ipv4Addr) -> Result<String, String> {
    if config.secret_file.is_none() {
        return Err("it lacks the cluster's secret".to_owned());
    }
    if !config.service_address().is_unspecified() {
        return Err(format!("its services listen only on {}", config.service_address()));
    }
    match locate(address, &network::networks()) {
        Place::Inside(interface) => Ok(interface),
        Place::Taken => Err("it is that of this host or of its network".to_owned()),
        Place::Outside(networks) => Err(format!("it is outside its networks [{}]", networks.join(", "))),
    }
}

impl Hosting {
    pub(crate) fn note_claim(&self, claim: Claim) {
        let Claims(claims) = &mut self.state.lock().claims_to_address;
        claims.retain(|_, (_, at)| at.elapsed() < CLAIM_LIFE);
        claims.insert(claim.node, (claim, Instant::now()));
    }

    /// The recent claims to an address, including this node's.
    pub(crate) fn claims_to(&self, address: Ipv4Addr) -> Vec<Claim> {
        let Claims(claims) = &self.state.lock().claims_to_address;
        let recent =
            claims.values().filter(|(claim, at)| claim.address == address && at.elapsed() < CLAIM_LIFE);
        recent.map(|(claim, _)| *claim).collect()
    }

    /// Asks this node's network whether any machine has an address.
    pub(super) async fn examine(&self, address: Ipv4Addr) -> Fitness {
        if locate(address, &network::networks()) == Place::Taken {
            return Fitness::Used;
        }
        let config = self.reloaded.borrow().clone();
        let probe = async {
            let interface = interface_for(&config, address)?;
            let mut helper = Helper::default();
            for _ in 0..PROBES {
                if helper.is_used(address, &interface).await? {
                    return Ok(Fitness::Used);
                }
            }
            Ok(Fitness::Free)
        };
        probe.await.unwrap_or_else(Fitness::Unable)
    }
}
