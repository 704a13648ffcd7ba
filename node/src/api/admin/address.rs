//! The routes for the cluster's address.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;
use tokio::time::{Instant, sleep};

use super::notifications::lacking;
use super::state::AdminState;
use crate::api::address::{AddressReport, is_paused};
use crate::definitions::SharedAddress;
use crate::exit;
use crate::failure::Failure;
use crate::hosting::address::Fitness;
use crate::hosting::messages::{Answer, Question};

/// How long a change may take to have its effect, and the time between two looks at that.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a change of the cluster's address.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AddressChange {
    /// The address now.
    pub shared_address: Option<AddressReport>,
    /// The PCs that cannot hold it, each with the reason.
    pub unable: Vec<String>,
    /// The members that have not received the change yet.
    pub lacking: Vec<String>,
}

fn domain_of(state: &AdminState, node: NodeId) -> String {
    match state.cluster.peers().into_iter().find(|status| status.peer.id == node) {
        Some(status) => status.peer.domain,
        None => state.config.own().map(|own| own.domain.clone()).unwrap_or_default(),
    }
}

/// Fails unless the address is free and some node can hold it. Adds the reasons of the others to `unable`.
async fn examine(
    state: &AdminState,
    address: Ipv4Addr,
    unable: &mut Vec<String>,
) -> Result<SharedAddress, Failure> {
    let own = state.cluster.node_id();
    let mut answers = state.hosting.ask_all(&state.cluster, &Question::Examine(address)).await;
    answers.retain(|(node, _)| state.cluster.restriction(*node).is_none());
    answers.sort_by_cached_key(|(node, _)| (*node != own, state.name_of(*node)));
    // The first node in the address's network decides on the site.
    let mut site = None;
    for (node, answer) in answers {
        let name = state.name_of(node);
        let domain = domain_of(state, node);
        match answer {
            Answer::Fitness(Fitness::Unable(why)) | Answer::Failed(why) => {
                unable.push(format!("{name}: {why}"))
            }
            Answer::Fitness(_) if *site.get_or_insert_with(|| domain.clone()) != domain => {
                unable.push(format!("{name}: it is in another failure domain"));
            }
            Answer::Fitness(Fitness::Used) => {
                return Err(Failure::new(
                    exit::USAGE,
                    format!("{address} is in use on the network of {name}"),
                )
                .with_hint(
                    "choose one that no device has, outside the range that the router hands out by DHCP",
                ));
            }
            _ => {}
        }
    }
    site.map(|domain| SharedAddress { address, domain, set_on: own }).ok_or_else(|| {
        Failure::new(exit::USAGE, format!("no node can hold {address}\n{}", unable.join("\n")))
            .with_hint("choose a free address in the network of the PCs")
    })
}

pub(super) async fn set(state: Arc<AdminState>, address: Option<Ipv4Addr>) -> Result<AddressChange, Failure> {
    state.definitions.prepare_setting().await?;
    let mut change = AddressChange { shared_address: None, unable: Vec::new(), lacking: Vec::new() };
    let current = state.definitions.address().filter(|shared| !is_paused(&state, shared));
    if address.is_none() || address != current.map(|shared| shared.address) {
        let shared = match address {
            Some(address) => Some(examine(&state, address, &mut change.unable).await?),
            None => None,
        };
        change.lacking = lacking(state.definitions.set_address(shared).await?);
    }
    let deadline = Instant::now() + EFFECT_TIMEOUT;
    loop {
        change.shared_address = state.monitor.address.lock().clone();
        let has_effect = match &change.shared_address {
            Some(report) => Some(report.address) == address && report.holder.is_some(),
            None => address.is_none(),
        };
        if has_effect || Instant::now() >= deadline {
            return Ok(change);
        }
        sleep(POLL_INTERVAL).await;
    }
}
