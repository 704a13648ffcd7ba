//! Finds and restricts the members that lack the cluster's secret, but have the powers of any other member. Release 0.4
//! admitted them that way, and a configuration file still can.

use sustain_gossip::{Peer, Ports, Restriction, is_witness};
use sustain_proto::NodeId;
use sustain_proto::limits::DOMAIN_BYTES_MAX;

use super::membership::failure;
use super::move_service::find;
use super::state::AdminState;
use crate::exit;
use crate::failure::Failure;
use crate::hosting::messages::{Answer, Question, Role};
use crate::ops::upgrade::FormerDefault;

/// An unrestricted member without the cluster's secret.
struct Keyless {
    id: NodeId,
    name: String,
    /// The ports that it would keep, or what must happen before it can be restricted without harm to its clients.
    ports: Result<Ports, String>,
}

/// Describes those members for `snapctl upgrade`.
pub(super) async fn former_defaults(state: &AdminState) -> Vec<FormerDefault> {
    survey(state).await.into_iter().map(describe).collect()
}

fn describe(Keyless { name, ports, .. }: Keyless) -> FormerDefault {
    let mut what =
        "it has no cluster secret, but can admit and remove members, move services and choose its own ports"
            .to_owned();
    let change = match ports {
        Ok(ports) => {
            let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
            if !ports.is_empty() {
                what.push_str(&format!("; it has chosen {}, which the change grants", ports.join(", ")));
            }
            format!("snapctl upgrade --restrict {name}")
        }
        Err(step) => format!("{step}, and run `snapctl upgrade` again"),
    };
    FormerDefault {
        service: None,
        node: Some(name),
        default: "unrestricted".to_owned(),
        what,
        change,
        keep: None,
    }
}

/// Restricts the members with these names to the ports that they have opened.
pub(super) async fn restrict(state: &AdminState, names: &[String]) -> Result<(), Failure> {
    for name in names {
        let (id, name) = find(state, name)?;
        if state.cluster.restriction(id).is_some() {
            continue;
        }
        let Some(keyless) = survey(state).await.into_iter().find(|keyless| keyless.id == id) else {
            return Err(Failure::new(
                exit::USAGE,
                format!("{name} is not known to lack the cluster's secret"),
            )
            .with_hint("start it if it is down; `snapctl upgrade --dry-run` lists the members to restrict"));
        };
        let ports = keyless.ports.map_err(|step| {
            Failure::new(exit::BUSY, format!("cannot restrict {name} yet")).with_hint(step)
        })?;
        state.cluster.restrict(id, ports).await.map_err(|error| failure(&error))?;
    }
    Ok(())
}

/// Lists those members by name. A storage-only node that has been down since this node started cannot be recognized.
async fn survey(state: &AdminState) -> Vec<Keyless> {
    // In a cluster without a common secret, lacking it means nothing.
    if state.config.secret_file.is_none() {
        return Vec::new();
    }
    let answers = state.hosting.ask_all(&state.cluster, &Question::Role).await;
    let mut found = Vec::new();
    for status in state.cluster.peers().into_iter().filter(|status| status.granted_ports.is_none()) {
        let Peer { id, name, domain, .. } = status.peer;
        let role = answers.iter().find_map(|(node, answer)| match answer {
            Answer::Role(role) if *node == id => Some(role),
            _ => None,
        });
        let is_keyless = role.map_or_else(|| state.definitions.lacks_secret(id), |role| role.is_keyless);
        if is_keyless || is_witness(&domain) {
            let ports = role.map_or_else(|| Err(format!("start this release on {name}")), ports_to_keep);
            found.push(Keyless { id, name, ports });
        }
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    found
}

fn ports_to_keep(role: &Role) -> Result<Ports, String> {
    if let Some(service) = role.services.first() {
        return Err(format!(
            "a restricted node takes no part in a service of its own file, so run `snapctl service rm {service}` there"
        ));
    }
    let restriction = Restriction { is_witness: false, ports: role.ports.clone() };
    if restriction.label().len() > DOMAIN_BYTES_MAX {
        return Err("shorten its `public-entry`, because only 8 to 12 ports can be granted".to_owned());
    }
    Ok(restriction.ports)
}
