//! Plans a cluster: a key and a configuration for each node, to try locally or to copy to hosts.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sustain_base::check_links;
use sustain_gossip::NodeKey;
use sustain_proto::{CapabilitySet, ServiceName};
use sustain_store::{Secret, Secrets};

use crate::config::service::default_service;
use crate::config::{
    Config, Duration, ForwardConfig, NodeConfig, SecretError, ServiceConfig, VmConfig, save_secrets,
};
use crate::replica::format::RecordFile;

/// The most nodes in a plan. Above a few hundred, the full mesh of heartbeats costs more than it gives.
pub const NODES_MAX: usize = 255;

/// A service to put into every configuration.
#[derive(Debug, Clone)]
pub struct PlannedService {
    /// Its name.
    pub name: ServiceName,
    /// Time between snapshots.
    pub interval: Duration,
    /// The node losses that a durable snapshot survives.
    pub tolerance: u32,
    /// Snapshots per generation.
    pub rebase_after: u32,
    /// Its VM; paths should be absolute.
    pub vm: VmConfig,
    /// The TCP port on which the service listens inside the guest.
    pub guest_port: NonZeroU16,
    /// Where each node accepts its clients, one address per node.
    pub listen: Vec<SocketAddr>,
}

/// A planned cluster.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    /// Its name.
    pub cluster: String,
    /// Where each node listens for its peers.
    pub addresses: Vec<SocketAddr>,
    /// The services.
    pub services: Vec<PlannedService>,
}

/// Why a plan cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// Too few or too many nodes.
    #[error("a cluster has 1 to {NODES_MAX} nodes, not {nodes}")]
    Nodes {
        /// The requested number.
        nodes: usize,
    },
    /// A node's directory already exists.
    #[error("{path} already exists, and keys are never overwritten")]
    Exists {
        /// Its path.
        path: PathBuf,
    },
    /// A file or directory cannot be written.
    #[error("cannot write {path}")]
    Write {
        /// Its path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A key cannot be created or saved.
    #[error("cannot create a node's key")]
    Key(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The secret cannot be created or saved.
    #[error("cannot create the cluster's secret")]
    Secret(#[from] SecretError),
    /// The configuration cannot be serialized as TOML.
    #[error("cannot serialize the configuration")]
    Toml(#[from] toml::ser::Error),
}

/// A node whose files were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedNode {
    /// The node.
    pub node: NodeConfig,
    /// Its configuration file.
    pub config: PathBuf,
}

impl ClusterPlan {
    /// Writes `DIR/node-1`, `DIR/node-2` and so on, each with configuration, key and secret. Nothing is overwritten.
    ///
    /// # Errors
    /// If a node's directory exists, or a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<Vec<PlannedNode>, PlanError> {
        let count = self.addresses.len();
        if count == 0 || count > NODES_MAX {
            return Err(PlanError::Nodes { nodes: count });
        }
        let directories: Vec<PathBuf> =
            (1..=count).map(|number| dir.join(format!("node-{number}"))).collect();
        if let Some(path) = directories.iter().find(|path| path.exists()) {
            return Err(PlanError::Exists { path: path.clone() });
        }
        let key = |_| NodeKey::generate().map_err(|error| PlanError::Key(Box::new(error)));
        let keys = (0..count).map(key).collect::<Result<Vec<_>, _>>()?;
        let secret = Secrets::one(Secret::generate().map_err(SecretError::from)?);
        let nodes: Vec<NodeConfig> = self.addresses.iter().zip(&keys).enumerate().map(planned_node).collect();
        let mut written = Vec::new();
        for (number, (directory, key)) in directories.iter().zip(&keys).enumerate() {
            create_private_directory(directory)?;
            key.save(&directory.join("node.key")).map_err(|error| PlanError::Key(Box::new(error)))?;
            save_secrets(&directory.join("cluster.secret"), &secret)?;
            let record = RecordFile::beside(&directory.join("node.key"));
            let failed = |source| PlanError::Write { path: record.path().to_owned(), source };
            record.write(CapabilitySet::all()).map_err(failed)?;
            let config = self.config(&nodes, number);
            let path = directory.join("config.toml");
            let text = format!("{HEADER}{}", toml::to_string(&config)?);
            fs::write(&path, text).map_err(|source| PlanError::Write { path: path.clone(), source })?;
            written.push(PlannedNode { node: nodes[number].clone(), config: path });
        }
        Ok(written)
    }

    fn config(&self, nodes: &[NodeConfig], number: usize) -> Config {
        let service = |planned: &PlannedService| ServiceConfig {
            interval: planned.interval,
            tolerance: planned.tolerance,
            rebase_after: planned.rebase_after,
            forwards: vec![ForwardConfig {
                listen: planned.listen[number],
                guest_port: planned.guest_port,
                refusal: None,
            }],
            vm: Some(planned.vm.clone()),
            ..default_service(planned.name.clone(), nodes[0].name.clone())
        };
        Config {
            secret_file: Some("cluster.secret".into()),
            services: self.services.iter().map(service).collect(),
            ..Config::new(self.cluster.clone(), nodes[number].name.clone(), nodes.to_vec())
        }
    }
}

pub(super) const HEADER: &str = "# Configuration of a sustain node. docs/config.toml explains every key.\n\n";

fn planned_node((number, (address, key)): (usize, (&SocketAddr, &NodeKey))) -> NodeConfig {
    NodeConfig {
        name: format!("node-{}", number + 1),
        id: key.node_id(),
        address: *address,
        // The first node is the first primary, the second is its first successor, and so on.
        priority: u32::try_from(1_000 - number).unwrap_or(0),
        domain: String::new(),
    }
}

fn create_private_directory(path: &Path) -> Result<(), PlanError> {
    use std::os::unix::fs::DirBuilderExt;
    let made =
        check_links(path).and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(path));
    made.map_err(|source| PlanError::Write { path: path.to_owned(), source })
}
