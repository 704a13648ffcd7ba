//! How a removed node learns that its secrets have other copies, so that it can erase its own.
//!
//! A member refuses a removed node with the signed removal, followed by tags: one for each secret in its files, which
//! only a holder of that secret can compute, and one for each file, which tells a copy from a shared file.
//!
//! The removed node asks only after it has stopped for good, and only a running member answers. However the removals
//! cross, and whoever has signed them, the last holder of a secret therefore gets no proof and keeps it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quinn::{ClientConfig, ConnectionError, Endpoint, EndpointConfig, TokioRuntime};
use sustain_proto::address::Address;
use sustain_proto::wire::Lane;
use sustain_proto::{Details, Fact, NodeId};
use sustain_store::{Secret, Secrets};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::addresses;
use crate::config::tuning::Tuning;
use crate::error::StartError;
use crate::identity::NodeKey;
use crate::limits;
use crate::membership::roster::{Roster, file};
use crate::net::paths::host;
use crate::net::{quic, tls};

const SECRET_CONTEXT: &str = "sustain 2026 copy of a secret v1";
const FILE_CONTEXT: &str = "sustain 2026 file of a secret v1";

const TAG_BYTES: usize = 16;

type Tag = [u8; TAG_BYTES];

/// The contents of a secret file, and what distinguishes the file from a copy.
#[derive(Debug, Clone)]
pub struct SecretFile {
    secrets: Secrets,
    /// The inode and its time of change, which are also the same on every client of a network file system.
    identity: Vec<u8>,
}

impl SecretFile {
    /// Describes a file that has been read.
    #[must_use]
    pub fn new(secrets: Secrets, metadata: &Metadata) -> Self {
        let identity = [
            metadata.ino().to_le_bytes(),
            metadata.ctime().to_le_bytes(),
            metadata.ctime_nsec().to_le_bytes(),
        ];
        Self { secrets, identity: identity.concat() }
    }

    fn file_tag(&self) -> Tag {
        truncated(&blake3::derive_key(FILE_CONTEXT, &self.identity))
    }

    fn secret_tags(&self, member: NodeId, removed: NodeId) -> impl Iterator<Item = Tag> {
        let nodes = [*member.as_bytes(), *removed.as_bytes()].concat();
        let tag = move |secret: &Secret| {
            truncated(blake3::keyed_hash(&secret.derive(SECRET_CONTEXT), &nodes).as_bytes())
        };
        self.secrets.iter().map(tag)
    }

    /// Whether a member's tags prove that it has all of these secrets, in another file.
    fn is_copied(&self, tags: &BTreeSet<Tag>, member: NodeId, removed: NodeId) -> bool {
        !tags.contains(&self.file_tag()) && self.secret_tags(member, removed).all(|tag| tags.contains(&tag))
    }
}

fn truncated(hash: &[u8; 32]) -> Tag {
    let mut tag = [0; TAG_BYTES];
    tag.copy_from_slice(&hash[..TAG_BYTES]);
    tag
}

/// The tags with which a member proves its secrets to a removed node, for as many whole files as fit.
pub fn proofs(files: &[SecretFile], member: NodeId, removed: NodeId) -> Vec<u8> {
    let mut all = Vec::new();
    for file in files {
        let tags: Vec<Tag> = [file.file_tag()].into_iter().chain(file.secret_tags(member, removed)).collect();
        if all.len() + tags.len() <= limits::COPY_TAGS_MAX {
            all.extend(tags);
        }
    }
    all.concat()
}

/// A stopped node whose roster has its own removal.
#[derive(Debug)]
pub struct Departure {
    key: NodeKey,
    roster_file: PathBuf,
    members: BTreeMap<NodeId, Details>,
    /// The name of the member that has removed it.
    pub by: String,
}

impl Departure {
    /// Reads a node's roster. Returns `None` unless the node has been removed.
    ///
    /// # Errors
    /// Fails if the roster is unreadable, or the node's details are invalid.
    pub fn load(
        key: NodeKey,
        own: Details,
        configured: BTreeMap<NodeId, Details>,
        roster_file: &Path,
    ) -> Result<Option<Self>, StartError> {
        let mut roster = Roster::new(key.clone(), own, configured)?;
        roster.merge(file::load(roster_file)?.unwrap_or_default());
        let Some(removed) = roster.removed(&key.node_id()) else { return Ok(None) };
        let mut members = roster.remaining();
        let by = members.get(&removed.by).map_or_else(|| removed.by.short(), |details| details.name.clone());
        members.retain(|node, _| roster.restriction(node).is_none());
        Ok(Some(Self { key, roster_file: roster_file.to_owned(), members, by }))
    }

    /// Asks the members, and returns for each file whether one of them has a copy of its secrets. Must run inside a
    /// tokio runtime. `listen` is the node's former address, to which routers may still pass the answers.
    pub async fn find_copies(&self, listen: SocketAddr, files: &[SecretFile]) -> Vec<bool> {
        let mut is_copied = vec![false; files.len()];
        let Some(endpoint) = endpoint(listen) else { return is_copied };
        let mut asking = JoinSet::new();
        for (member, details) in self.members.iter().take(limits::COPY_MEMBERS_MAX) {
            let member = *member;
            let Ok(config) = quic::client_config(&self.key, member, Lane::Control.into(), &Tuning::default())
            else {
                continue;
            };
            let mut known: BTreeSet<Address> =
                addresses::last_known(&self.roster_file, &member).into_iter().collect();
            known.insert(details.address.into());
            for address in known {
                let tags = ask(endpoint.clone(), config.clone(), address);
                asking.spawn(async move { (member, tags.await) });
            }
        }
        let deadline = Instant::now() + limits::COPY_TIMEOUT;
        // One member's copy is no reason to erase a file that another member uses, so every answer counts.
        let mut is_shared = vec![false; files.len()];
        while let Ok(Some(Ok((member, tags)))) = timeout_at(deadline, asking.join_next()).await {
            let Some(tags) = tags else { continue };
            for (index, file) in files.iter().enumerate() {
                is_copied[index] |= file.is_copied(&tags, member, self.key.node_id());
                is_shared[index] |= tags.contains(&file.file_tag());
            }
        }
        is_copied.into_iter().zip(is_shared).map(|(is_copied, is_shared)| is_copied && !is_shared).collect()
    }
}

fn endpoint(listen: SocketAddr) -> Option<Endpoint> {
    let socket = host::bind(listen).or_else(|_| host::bind((Ipv6Addr::UNSPECIFIED, 0).into())).ok()?;
    Endpoint::new(EndpointConfig::default(), None, socket, Arc::new(TokioRuntime)).ok()
}

/// Dials a member, and returns the tags with which it refuses this node.
async fn ask(endpoint: Endpoint, config: ClientConfig, address: Address) -> Option<BTreeSet<Tag>> {
    let address = match address.ip() {
        Some(address) => address,
        None => *host::resolve(&[address]).await.first()?,
    };
    let end = match endpoint.connect_with(config, address, tls::SERVER_NAME).ok()?.await {
        Ok(connection) => connection.closed().await,
        Err(end) => end,
    };
    let ConnectionError::ApplicationClosed(close) = end else { return None };
    if close.error_code != quic::CLOSE_REMOVED {
        return None;
    }
    let (_removal, tags) = postcard::take_from_bytes::<Fact>(&close.reason).ok()?;
    Some(tags.as_chunks::<TAG_BYTES>().0.iter().copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: NodeId = NodeId::from_bytes([1; 32]);
    const REMOVED: NodeId = NodeId::from_bytes([2; 32]);

    fn file(identity: u8, secrets: &[u8]) -> SecretFile {
        let mut all = Secrets::one(Secret::from_bytes([secrets[0]; 32]));
        for secret in &secrets[1..] {
            all.add(Secret::from_bytes([*secret; 32])).unwrap();
        }
        SecretFile { secrets: all, identity: vec![identity] }
    }

    #[test]
    fn a_file_has_a_copy_only_if_another_file_has_all_of_its_secrets() {
        let proofs = proofs(&[file(1, &[7, 8])], MEMBER, REMOVED);
        let tags = proofs.chunks(TAG_BYTES).map(|tag| tag.try_into().unwrap()).collect();
        assert!(file(2, &[7, 8]).is_copied(&tags, MEMBER, REMOVED));
        assert!(file(2, &[7]).is_copied(&tags, MEMBER, REMOVED));
        assert!(!file(2, &[8, 9]).is_copied(&tags, MEMBER, REMOVED), "only this node has the newest secret");
        assert!(!file(1, &[7, 8]).is_copied(&tags, MEMBER, REMOVED), "the nodes share the file");
        assert!(!file(2, &[7]).is_copied(&tags, MEMBER, MEMBER), "the proof is for another node");
    }
}
