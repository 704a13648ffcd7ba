//! Builds and validates each node's configuration with a new service, before anything is written.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use sustain_base::error_chain;
use sustain_node::config::{Config, EditError, ServiceSettings, add_service, overlap, parse};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_vmdriver::{images, inspect_image};

use super::definition::DefinitionArgs;
use super::durability;
use super::ls::created_services;
use crate::target::read_config;

/// The proposed change to one node.
#[derive(Debug)]
pub(super) struct Proposal {
    /// The configuration file.
    pub(super) path: PathBuf,
    /// The current configuration, without the service.
    pub(super) config: Config,
    /// The new service.
    pub(super) service: ServiceSettings,
    /// The new contents of the file.
    pub(super) text: String,
}

/// Proposes the service for each of the configurations.
///
/// Fails on errors that are permanent and independent of the machine.
pub(super) fn propose(
    definition: &DefinitionArgs,
    name: &ServiceName,
    configs: Vec<(PathBuf, Config)>,
) -> Result<Vec<Proposal>, Failure> {
    reject_mixed_clusters(&configs)?;
    let services = definition.services(name, &configs)?;
    let image = services.first().and_then(|service| service.vm.as_ref()?.disk.as_deref());
    if let Some(Err(error)) = image.map(images::check_unconverted) {
        return Err(Failure { hint: error.hint(), ..Failure::new(exit::FAILURE, error_chain(&error)) });
    }
    if let Some(Err(error)) = image.map(inspect_image) {
        let hint = "`qemu-img convert -O qcow2 OLD NEW` converts any image to a standalone one";
        return Err(Failure::new(exit::FAILURE, error_chain(&error)).with_hint(hint));
    }
    let mut proposals = Vec::new();
    for ((path, config), service) in configs.into_iter().zip(services) {
        if created_services(&config).iter().any(|view| view.service == *name) {
            return Err(Failure::new(exit::FAILURE, format!("the cluster already defines a service {name}"))
                .with_hint(format!("`snapctl service set {name}` changes it; or choose another name")));
        }
        durability::check_mode(&service)?;
        let text = read_config(&path)?;
        let (text, service) = add_service(&text, &path, &service, &definition.omitted_keys())
            .map_err(|error| edit_failure(&error))?;
        proposals.push(Proposal { path, config, service, text });
    }
    reject_collisions(&proposals)?;
    Ok(proposals)
}

pub(crate) fn edit_failure(error: &EditError) -> Failure {
    match error {
        EditError::Exists { .. } => Failure::new(exit::FAILURE, error_chain(error))
            .with_hint("`snapctl service rm` removes it and keeps its snapshots"),
        EditError::Absent { .. } => Failure::new(exit::NOT_FOUND, error_chain(error))
            .with_hint("`snapctl service ls` lists the services"),
        _ => Failure::new(exit::FAILURE, error_chain(error)).with_hint("docs/config.toml explains every key"),
    }
}

/// A service belongs to one cluster: nodes of another would neither store its snapshots nor follow its primary.
fn reject_mixed_clusters(configs: &[(PathBuf, Config)]) -> Result<(), Failure> {
    let Some((first_path, first)) = configs.first() else { return Ok(()) };
    let knows = |config: &Config| {
        let own = config.own().map(|own| own.id);
        config.cluster == first.cluster && first.nodes.iter().any(|node| Some(node.id) == own)
    };
    match configs.iter().find(|(_, config)| !knows(config)) {
        None => Ok(()),
        Some((path, _)) => {
            let (path, first) = (path.display(), first_path.display());
            Err(Failure::new(exit::FAILURE, format!("{first} and {path} belong to different clusters"))
                .with_hint("run the command once per cluster"))
        }
    }
}

/// Rejects two listeners with the same address on one machine: the node that starts second would exit.
fn reject_collisions(proposals: &[Proposal]) -> Result<(), Failure> {
    let services = |proposal: &Proposal| {
        let node = parse(&proposal.text, &proposal.path);
        node.map(|node| node.file_services())
            .map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))
    };
    let services = proposals.iter().map(services).collect::<Result<Vec<_>, _>>()?;
    let mut listeners = Vec::new();
    for (proposal, services) in proposals.iter().zip(&services) {
        let Some(own) = proposal.config.own() else { continue };
        for service in services {
            let tcp = service.forwards.iter().map(|forward| (forward.listen, false));
            let udp = service.udp_forwards().iter().map(|forward| (forward.listen, true));
            listeners.extend(tcp.chain(udp).map(|(listen, is_udp)| Listener {
                node: &own.name,
                machine: own.address.ip(),
                service: &service.name,
                listen,
                is_udp,
            }));
        }
    }
    let Some((one, two)) = collision(&listeners) else { return Ok(()) };
    let what = format!("{} and {} would listen on the same address of one machine", one, two);
    Err(Failure::new(exit::FAILURE, what).with_hint(
        "nodes that share an address use consecutive ports from the given one: space the ports by at least \
         the number of nodes",
    ))
}

/// An address on which a node will listen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Listener<'a> {
    /// The node's name.
    node: &'a str,
    /// The node's cluster address, which identifies its machine.
    machine: IpAddr,
    /// The service that uses the port.
    service: &'a ServiceName,
    /// The listen address.
    listen: SocketAddr,
    is_udp: bool,
}

impl fmt::Display for Listener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.is_udp { "/udp" } else { "" };
        write!(f, "{} (service {}, {}{protocol})", self.node, self.service, self.listen)
    }
}

/// Returns the first pair of listeners that conflict.
fn collision<'a>(listeners: &[Listener<'a>]) -> Option<(Listener<'a>, Listener<'a>)> {
    listeners
        .iter()
        .enumerate()
        .flat_map(|(at, one)| listeners[at + 1..].iter().map(move |two| (*one, *two)))
        .find(|(one, two)| collide(one, two))
}

fn collide(one: &Listener<'_>, two: &Listener<'_>) -> bool {
    let both_loopback = one.machine.is_loopback() && two.machine.is_loopback();
    let same_machine = one.machine == two.machine || both_loopback;
    same_machine && one.is_udp == two.is_udp && overlap(one.listen, two.listen)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether nodes `a` and `b` conflict, given their machines and listen addresses.
    fn found(machines: [&str; 2], listen: [&str; 2]) -> bool {
        let service: ServiceName = "web".parse().unwrap();
        let listener = |at: usize| Listener {
            node: ["a", "b"][at],
            machine: machines[at].parse().unwrap(),
            service: &service,
            listen: listen[at].parse().unwrap(),
            is_udp: false,
        };
        collision(&[listener(0), listener(1)]).is_some()
    }

    #[test]
    fn ports_collide_on_one_machine_only() {
        let (here, there) = ("192.0.2.1", "192.0.2.2");
        assert!(found([here, here], ["192.0.2.1:80", "192.0.2.1:80"]));
        assert!(found([here, here], ["0.0.0.0:80", "192.0.2.1:80"]), "the wildcard covers that address");
        assert!(!found([here, here], ["192.0.2.1:80", "192.0.2.1:81"]));
        assert!(!found([here, there], ["0.0.0.0:80", "0.0.0.0:80"]));
        assert!(!found([here, there], ["127.0.0.1:80", "127.0.0.1:80"]), "each machine has its own loopback");
        assert!(
            found(["127.0.0.1", "127.0.0.2"], ["0.0.0.0:80", "0.0.0.0:80"]),
            "both nodes are on this machine"
        );
        assert!(!found(["127.0.0.1", "127.0.0.2"], ["127.0.0.1:80", "127.0.0.2:80"]));
    }
}
