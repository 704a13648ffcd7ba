//! Writes the files of a node that has joined a cluster or starts one: key, secret, roster and configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use sustain_base::{check_links, finish_file};
use sustain_gossip::NodeKey;
use sustain_gossip::membership::Roster;
use sustain_proto::address::Address;
use sustain_proto::join::Welcome;
use sustain_proto::{CapabilitySet, Details, NodeId};
use sustain_store::{Secret, Secrets};

use super::plan::HEADER;
use crate::config::{Config, NodeConfig, SecretError, save_secrets};
use crate::replica::format::RecordFile;

/// Why a new node's directory cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum JoinedError {
    /// The directory already holds a node.
    #[error("{path} already exists")]
    Exists {
        /// The existing file.
        path: PathBuf,
    },
    /// The node's key cannot be created or loaded.
    #[error("cannot create the node's key")]
    Key(#[from] sustain_gossip::KeyError),
    /// The secret cannot be saved.
    #[error("cannot save the cluster's secret")]
    Secret(#[from] SecretError),
    /// The inviter's reply is invalid.
    #[error("the inviter's reply is invalid: {reason}")]
    Strange {
        /// The reason.
        reason: String,
    },
    /// The roster cannot be saved.
    #[error("cannot save the roster")]
    Roster(#[from] sustain_gossip::RosterFileError),
    /// A file or directory cannot be written.
    #[error("cannot write {path}")]
    Write {
        /// Its path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// The directory of a new node: new, or left by an incomplete attempt.
#[derive(Debug)]
pub struct NewNode {
    directory: PathBuf,
    /// The node's key.
    pub key: NodeKey,
    /// The configuration's key `addresses`.
    pub addresses: Vec<Address>,
    /// The configuration's key `behind-nat`.
    pub behind_nat: bool,
    /// The configuration's key `public-entry`.
    pub public_entry: BTreeSet<NonZeroU16>,
    /// The addresses of the token with which it joins.
    pub token_addresses: Vec<SocketAddr>,
}

impl NewNode {
    /// Creates the directory and the key. The key of an earlier attempt is reused, because the invitation may already
    /// be bound to it.
    ///
    /// # Errors
    /// If the directory holds a node, or cannot be written.
    pub fn prepare(directory: &Path) -> Result<Self, JoinedError> {
        let config = directory.join("config.toml");
        if config.exists() {
            return Err(JoinedError::Exists { path: config });
        }
        let made = check_links(directory)
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(directory));
        made.map_err(|source| JoinedError::Write { path: directory.to_owned(), source })?;
        let path = directory.join("node.key");
        let key = if path.exists() {
            NodeKey::load(&path)?
        } else {
            let key = NodeKey::generate()?;
            key.save(&path)?;
            key
        };
        Ok(Self {
            directory: directory.to_owned(),
            key,
            addresses: Vec::new(),
            behind_nat: false,
            public_entry: BTreeSet::new(),
            token_addresses: Vec::new(),
        })
    }

    /// Writes everything that the node needs to start, the configuration last, and returns the configuration's path.
    ///
    /// # Errors
    /// If a file cannot be written, or the inviter's reply is invalid.
    pub fn finish(
        &self,
        inviter: (NodeId, SocketAddr),
        welcome: Welcome,
        listen: Option<SocketAddr>,
    ) -> Result<PathBuf, JoinedError> {
        let invalid = |reason: String| JoinedError::Strange { reason };
        let secrets = welcome.secrets.as_deref().map(Secrets::parse).transpose();
        let secrets = secrets.map_err(|reason| invalid(reason.to_owned()))?;
        let secret_path = self.directory.join("cluster.secret");
        if let Some(secrets) = &secrets {
            // An earlier attempt may have left it.
            let _ = fs::remove_file(&secret_path);
            save_secrets(&secret_path, secrets)?;
        }
        // The inviter's own record replaces these details. This node's domain would give it this node's role.
        let seed = Details {
            name: "inviter".to_owned(),
            address: inviter.1,
            domain: String::new(),
            priority: welcome.details.priority,
        };
        let configured = BTreeMap::from([(inviter.0, seed)]);
        let mut roster = Roster::new(self.key.clone(), welcome.details.clone(), configured)
            .map_err(|error| invalid(error.to_string()))?;
        roster.merge(welcome.facts);
        let roster_file = self.directory.join("node.roster");
        sustain_gossip::save_roster(&roster_file, &roster)?;
        sustain_gossip::save_addresses(&roster_file, &roster, &self.token_addresses)?;
        let config = Config {
            secret_file: secrets.map(|_| "cluster.secret".into()),
            listen: listen.filter(|listen| *listen != welcome.details.address),
            ..Config::new(welcome.cluster, welcome.details.name.clone(), nodes_of(&roster))
        };
        self.write_config(config)
    }

    /// Makes this node the only member of a new cluster with a new secret, and returns its configuration's path.
    ///
    /// # Errors
    /// If the directory has a secret already, or a file cannot be written.
    pub fn create_cluster(
        &self,
        cluster: &str,
        details: Details,
        listen: Option<SocketAddr>,
    ) -> Result<PathBuf, JoinedError> {
        let path = self.directory.join("cluster.secret");
        if path.exists() {
            return Err(JoinedError::Exists { path });
        }
        save_secrets(&path, &Secrets::one(Secret::generate().map_err(SecretError::from)?))?;
        let record = RecordFile::beside(&self.directory.join("node.key"));
        let failed = |source| JoinedError::Write { path: record.path().to_owned(), source };
        record.write(CapabilitySet::all()).map_err(failed)?;
        let Details { name, address, domain, priority } = details;
        let own = NodeConfig { name: name.clone(), id: self.key.node_id(), address, priority, domain };
        self.write_config(Config {
            secret_file: Some("cluster.secret".into()),
            listen: listen.filter(|listen| *listen != address),
            ..Config::new(cluster.to_owned(), name, vec![own])
        })
    }

    fn write_config(&self, mut config: Config) -> Result<PathBuf, JoinedError> {
        config.addresses.clone_from(&self.addresses);
        config.behind_nat = self.behind_nat;
        config.public_entry.clone_from(&self.public_entry);
        let path = self.directory.join("config.toml");
        let written = || {
            let text = toml::to_string(&config).map_err(io::Error::other)?;
            let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(&path)?;
            file.write_all(format!("{HEADER}{text}").as_bytes())?;
            finish_file(&file)?;
            fs::File::open(&self.directory)?.sync_all()
        };
        written().map_err(|source| JoinedError::Write { path: path.clone(), source })?;
        Ok(path)
    }
}

/// This node first, then the others. A configuration cannot repeat a name or an address, so only the first such node
/// is kept. Nor can it say that a storage-only node is restricted, so it would give that node back its powers.
fn nodes_of(roster: &Roster) -> Vec<NodeConfig> {
    let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    let me = roster.me();
    let mut members: Vec<_> = roster.members().iter().collect();
    members.retain(|(node, _)| **node == me || !roster.is_restricted_holder(node));
    members.sort_by_key(|(node, _)| **node != me);
    let mut nodes = Vec::new();
    for (id, details) in members {
        if names.insert(&details.name) && addresses.insert(details.address) {
            nodes.push(NodeConfig {
                name: details.name.clone(),
                id: *id,
                address: details.address,
                priority: details.priority,
                domain: details.domain.clone(),
            });
        }
    }
    nodes
}
