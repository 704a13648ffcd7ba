//! This node's invitations. The file stores only hashes, so reading it does not allow joining.

use std::path::PathBuf;

use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use sustain_proto::join::JoinRefusal;
use sustain_proto::{CodecError, Format, NodeId};

use crate::error::{MembershipError, RosterFileError, StartError};
use crate::limits;
use crate::membership::roster::file;
use crate::membership::witness::{Ports, Restriction, entry_ports};

const FORMAT: Format = Format {
    name: "list of invitations",
    magic: *b"SURi",
    version: 1,
    bytes_max: limits::INVITATIONS_FILE_BYTES_MAX,
};

/// The format of the file while it has an invitation for a public entry node. Each entry is followed by its label.
const WITH_DOMAINS: Format = Format { magic: *b"SURe", bytes_max: 2 * FORMAT.bytes_max, ..FORMAT };

/// The kind of member that an invitation admits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invitee {
    Full,
    /// A witness or a storage-only node, which receives no secrets.
    Keyless(Restriction),
}

/// An issued invitation.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Invitation {
    hash: [u8; 32],
    /// Expiry in wall-clock milliseconds.
    expires_ms: u64,
    /// Whether the invited node only stores data and receives no secrets.
    holder: bool,
    /// The node that redeemed the invitation. It may retry, because the response may have been lost.
    used_by: Option<NodeId>,
    /// The label of the restriction, if that has ports.
    #[serde(skip)]
    domain: Option<String>,
}

impl Invitation {
    /// The kind of member that this invitation admits, if it has this secret and has not expired.
    fn admits(&self, secret: &[u8; 16], now_ms: u64) -> Option<Invitee> {
        if self.expires_ms <= now_ms {
            return None;
        }
        let ports: Ports = self.domain.as_deref().and_then(entry_ports).unwrap_or_default();
        let keyless = |is_witness| Invitee::Keyless(Restriction { is_witness, ports: ports.clone() });
        let usual = if self.holder { keyless(false) } else { Invitee::Full };
        [usual, keyless(true)].into_iter().find(|invitee| hash(secret, invitee) == self.hash)
    }
}

/// The invitations that have not expired.
pub struct Invitations {
    list: Mutex<Vec<Invitation>>,
    file: Option<PathBuf>,
}

impl Invitations {
    /// Loads the invitations from `file`, if it exists.
    pub fn load(file: Option<PathBuf>) -> Result<Self, RosterFileError> {
        let bytes = file.as_deref().map(|path| file::read(path, WITH_DOMAINS.bytes_max));
        let list = match (bytes.transpose()?.flatten(), &file) {
            (Some(bytes), Some(path)) => {
                decode(&bytes).map_err(|source| RosterFileError::Damaged { path: path.clone(), source })?
            }
            _ => Vec::new(),
        };
        Ok(Self { list: Mutex::new(list), file })
    }

    /// Creates an invitation and returns its secret. Blocks on the disk.
    pub fn create(
        &self,
        invitee: Invitee,
        now_ms: u64,
        expires_ms: u64,
    ) -> Result<[u8; 16], MembershipError> {
        let mut secret = [0; 16];
        SystemRandom::new().fill(&mut secret).map_err(|_| StartError::Random)?;
        let mut list = self.list.lock();
        list.retain(|it| it.expires_ms > now_ms);
        if list.len() >= limits::INVITATIONS_MAX {
            return Err(MembershipError::TooManyInvitations { max: limits::INVITATIONS_MAX });
        }
        let holder = invitee != Invitee::Full;
        let hash = hash(&secret, &invitee);
        let domain = match invitee {
            Invitee::Keyless(restriction) if !restriction.ports.is_empty() => Some(restriction.label()),
            _ => None,
        };
        list.push(Invitation { hash, expires_ms, holder, used_by: None, domain });
        self.save(&list)?;
        Ok(secret)
    }

    /// Whether any invitation is unused and unexpired.
    pub(crate) fn any_open(&self, now_ms: u64) -> bool {
        self.list.lock().iter().any(|it| it.used_by.is_none() && it.expires_ms > now_ms)
    }

    /// Checks that `node` may join with `secret`, without redeeming it, and returns what the node would become.
    pub fn check(&self, secret: &[u8; 16], node: NodeId, now_ms: u64) -> Result<Invitee, JoinRefusal> {
        let list = self.list.lock();
        let found = list.iter().find_map(|it| Some((it.used_by, it.admits(secret, now_ms)?)));
        match found.ok_or(JoinRefusal::Unknown)? {
            (Some(by), _) if by != node => Err(JoinRefusal::Used),
            (_, invitee) => Ok(invitee),
        }
    }

    /// Redeems an invitation for `node`, and returns whether the node receives no secrets. Blocks on the disk.
    pub(crate) fn redeem(&self, secret: &[u8; 16], node: NodeId, now_ms: u64) -> Result<bool, JoinRefusal> {
        let mut list = self.list.lock();
        let found = list.iter_mut().find(|it| it.admits(secret, now_ms).is_some());
        let invitation = found.ok_or(JoinRefusal::Unknown)?;
        let holder = invitation.holder;
        match invitation.used_by {
            Some(by) if by == node => return Ok(holder),
            Some(_) => return Err(JoinRefusal::Used),
            None => invitation.used_by = Some(node),
        }
        match self.save(&list) {
            Ok(()) => Ok(holder),
            Err(error) => {
                // The invitation stays used until the next restart, although no node was admitted with it.
                Err(JoinRefusal::Other { reason: sustain_base::error_chain(&error) })
            }
        }
    }

    fn save(&self, list: &Vec<Invitation>) -> Result<(), RosterFileError> {
        let Some(path) = &self.file else { return Ok(()) };
        let bytes = encode(list).map_err(|source| RosterFileError::Damaged { path: path.clone(), source })?;
        file::replace(path, &bytes)
    }
}

fn encode(list: &Vec<Invitation>) -> Result<Vec<u8>, CodecError> {
    if list.iter().all(|invitation| invitation.domain.is_none()) {
        return sustain_proto::encode(FORMAT, list);
    }
    let pairs: Vec<_> = list.iter().map(|invitation| (invitation, &invitation.domain)).collect();
    sustain_proto::encode(WITH_DOMAINS, &pairs)
}

fn decode(bytes: &[u8]) -> Result<Vec<Invitation>, CodecError> {
    if !bytes.starts_with(&WITH_DOMAINS.magic) {
        return sustain_proto::decode(FORMAT, bytes);
    }
    let pairs: Vec<(Invitation, Option<String>)> = sustain_proto::decode(WITH_DOMAINS, bytes)?;
    Ok(pairs.into_iter().map(|(invitation, domain)| Invitation { domain, ..invitation }).collect())
}

/// Hashes a secret. That of a witness has its own context, so a release without witnesses does not find it in the file.
fn hash(secret: &[u8; 16], invitee: &Invitee) -> [u8; 32] {
    let context = match invitee {
        Invitee::Keyless(restriction) if restriction.is_witness => "sustain 2026 witness invitation v1",
        _ => "sustain 2026 invitation v1",
    };
    blake3::derive_key(context, secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyless(label: &str) -> Invitee {
        Invitee::Keyless(Restriction::of_label(label).unwrap())
    }

    #[test]
    fn an_invitation_admits_one_node_even_across_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let file = Some(directory.path().join("node.invitations"));
        let (one, other) = (NodeId::from_bytes([1; 32]), NodeId::from_bytes([2; 32]));
        let invitations = Invitations::load(file.clone()).unwrap();
        assert!(!invitations.any_open(0));
        let secret = invitations.create(keyless("sustain:keyless:"), 0, 1_000).unwrap();
        let bytes = std::fs::read(file.as_ref().unwrap()).unwrap();
        assert!(!bytes.windows(16).any(|window| window == secret), "the file contains no usable secret");
        assert_eq!(invitations.redeem(&[0; 16], one, 5), Err(JoinRefusal::Unknown));
        let again = Invitations::load(file.clone()).unwrap();
        assert!(again.any_open(5));
        assert_eq!(again.check(&secret, other, 5), Ok(keyless("sustain:keyless:")));
        assert_eq!(again.redeem(&secret, one, 5), Ok(true));
        assert_eq!(again.check(&secret, other, 5), Err(JoinRefusal::Used));
        assert!(!again.any_open(5));
        let again = Invitations::load(file).unwrap();
        assert_eq!(again.redeem(&secret, other, 6), Err(JoinRefusal::Used));
        assert_eq!(again.redeem(&secret, one, 6), Ok(true), "the same node may retry");
        assert_eq!(again.redeem(&secret, one, 1_000), Err(JoinRefusal::Unknown), "expired");
    }

    #[test]
    fn the_ports_of_a_public_entry_node_outlast_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let load = || Invitations::load(Some(directory.path().join("node.invitations"))).unwrap();
        let invitees = [
            Invitee::Full,
            keyless("sustain:witness:443"),
            keyless("sustain:keyless:80"),
            keyless("sustain:witness:"),
        ];
        let secrets = invitees.clone().map(|invitee| load().create(invitee, 0, 1_000).unwrap());
        assert_eq!(
            secrets.map(|secret| load().check(&secret, NodeId::from_bytes([1; 32]), 5).unwrap()),
            invitees
        );
    }

    #[test]
    fn open_invitations_are_bounded() {
        let invitations = Invitations::load(None).unwrap();
        for _ in 0..limits::INVITATIONS_MAX {
            invitations.create(Invitee::Full, 0, 1_000).unwrap();
        }
        assert!(invitations.create(Invitee::Full, 0, 1_000).is_err());
        invitations.create(Invitee::Full, 1_000, 2_000).unwrap();
    }

    #[test]
    fn the_invitation_of_a_witness_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.invitations");
        let load = || Invitations::load(Some(path.clone())).unwrap();
        let secret = [7; 16];
        let node = NodeId::from_bytes([0x11; 32]);
        let hash = hash(&secret, &keyless("sustain:witness:"));
        load()
            .save(&vec![Invitation {
                hash,
                expires_ms: 300,
                holder: true,
                used_by: Some(node),
                domain: None,
            }])
            .unwrap();
        crate::frozen::assert_bytes("witness-invitation", &[std::fs::read(&path).unwrap()]);
        assert_eq!(load().check(&secret, node, 5), Ok(keyless("sustain:witness:")));
    }

    #[test]
    fn the_invitation_of_a_public_entry_node_is_frozen() {
        let domain = "sustain:witness:80,443".to_owned();
        let invitee = keyless(&domain);
        let secret = [7; 16];
        let list = vec![Invitation {
            hash: hash(&secret, &invitee),
            expires_ms: 300,
            holder: true,
            used_by: Some(NodeId::from_bytes([0x11; 32])),
            domain: Some(domain),
        }];
        let frozen = crate::frozen::assert_bytes("entry-invitation", &[encode(&list).unwrap()]);
        assert_eq!(decode(&frozen[0]).unwrap()[0].admits(&secret, 5), Some(invitee));
    }
}
