//! Builds and validates each node's configuration with a new service, before anything is written.

use std::path::PathBuf;

use sustain_node::config::{Config, EditError, ServiceConfig, add_service};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_store::error_chain;
use sustain_vmdriver::inspect_image;

use super::collision::{Listener, collision};
use super::definition::DefinitionArgs;

/// The proposed change to one node.
#[derive(Debug)]
pub(super) struct Proposal {
    /// The configuration file.
    pub(super) path: PathBuf,
    /// The current configuration, without the service.
    pub(super) config: Config,
    /// The new service.
    pub(super) service: ServiceConfig,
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
    if let Some(Err(error)) = image.map(inspect_image) {
        let hint = "`qemu-img convert -O qcow2 OLD NEW` converts any image to a standalone one";
        return Err(Failure::new(1, error_chain(&error)).with_hint(hint));
    }
    let mut proposals = Vec::new();
    for ((path, config), service) in configs.into_iter().zip(services) {
        let text = std::fs::read_to_string(&path)
            .map_err(|error| Failure::new(1, format!("cannot read {}: {error}", path.display())))?;
        let text = add_service(&text, &path, &service).map_err(|error| edit_failure(&error))?;
        proposals.push(Proposal { path, config, service, text });
    }
    reject_collisions(&proposals)?;
    Ok(proposals)
}

pub(crate) fn edit_failure(error: &EditError) -> Failure {
    match error {
        EditError::Exists { .. } => Failure::new(1, error_chain(error))
            .with_hint("`snapctl service rm` removes it and keeps its snapshots"),
        EditError::Absent { .. } => {
            Failure::new(10, error_chain(error)).with_hint("`snapctl service ls` lists the services")
        }
        _ => Failure::new(1, error_chain(error)).with_hint("docs/config.toml explains every key"),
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
            Err(Failure::new(1, format!("{first} and {path} belong to different clusters"))
                .with_hint("run the command once per cluster"))
        }
    }
}

/// Rejects two listeners with the same address on one machine: the node that starts second would exit.
fn reject_collisions(proposals: &[Proposal]) -> Result<(), Failure> {
    let mut listeners = Vec::new();
    for proposal in proposals {
        let Some(own) = proposal.config.own() else { continue };
        for service in proposal.config.services.iter().chain([&proposal.service]) {
            listeners.extend(service.forwards.iter().map(|forward| Listener {
                node: &own.name,
                machine: own.address.ip(),
                service: &service.name,
                listen: forward.listen,
            }));
        }
    }
    let Some((one, two)) = collision(&listeners) else { return Ok(()) };
    let what = format!("{} and {} would listen on the same address of one machine", one, two);
    Err(Failure::new(1, what).with_hint(
        "nodes that share an address use consecutive ports from the given one: space the ports by at least \
         the number of nodes",
    ))
}
