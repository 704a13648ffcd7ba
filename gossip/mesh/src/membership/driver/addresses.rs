//! The file with the peers' last known addresses. It lets a node that restarts find a peer that has moved. The file is
//! a cache, so errors are only logged.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::address::Address;
use sustain_proto::{Format, NodeId};

use crate::error::RosterFileError;
use crate::limits;
use crate::membership::roster::{Roster, file};
use crate::net::Net;

const FORMAT: Format =
    Format { name: "address list", magic: *b"SURp", version: 1, bytes_max: limits::ROSTER_FILE_BYTES_MAX };

type Addresses = BTreeMap<NodeId, Vec<Address>>;

fn beside(roster_file: &Path) -> PathBuf {
    roster_file.with_extension("addresses")
}

/// Makes a node that has not started yet look for every member at the addresses of its token as well. A token does not
/// say whose they are, and the roster may list a member under an address that only its own network reaches.
///
/// # Errors
/// Fails on an I/O error.
pub fn save_addresses(
    roster_file: &Path,
    roster: &Roster,
    addresses: &[SocketAddr],
) -> Result<(), RosterFileError> {
    let valid: Vec<Address> =
        addresses.iter().filter_map(|address| address.to_string().parse().ok()).collect();
    save(&beside(roster_file), &roster.members().keys().map(|node| (*node, valid.clone())).collect())
}

fn save(path: &Path, addresses: &Addresses) -> Result<(), RosterFileError> {
    let bytes = sustain_proto::encode(FORMAT, addresses);
    file::replace(path, &bytes.map_err(|source| RosterFileError::Damaged { path: path.to_owned(), source })?)
}

/// The addresses at which a peer was last known, or none if the file is unreadable.
pub(super) fn last_known(roster_file: &Path, peer: &NodeId) -> Vec<Address> {
    load(&beside(roster_file)).unwrap_or_default().remove(peer).unwrap_or_default()
}

fn load(path: &Path) -> Result<Addresses, RosterFileError> {
    let Some(bytes) = file::read(path, FORMAT.bytes_max)? else { return Ok(Addresses::new()) };
    sustain_proto::decode(FORMAT, &bytes)
        .map_err(|source| RosterFileError::Damaged { path: path.to_owned(), source })
}

/// Loads the file, and keeps it current until the cluster stops. Call it before the peers are added.
pub(super) fn remember(net: &Arc<Net>, roster_file: &Path) {
    let (path, known) = (beside(roster_file), net.clone());
    let mut saved = load(&path).unwrap_or_else(|error| {
        tracing::warn!(error = error_chain(&error), "ignoring the saved addresses of the peers");
        Addresses::new()
    });
    net.paths.recall(saved.clone());
    net.tasks.spawn(async move {
        loop {
            tokio::time::sleep(limits::ROSTER_INTERVAL).await;
            let mut current = known.paths.remembered();
            current.retain(|_, addresses| !addresses.is_empty());
            if current == saved {
                continue;
            }
            let (path, addresses) = (path.clone(), current.clone());
            match known.tasks.blocking(move || save(&path, &addresses)).await {
                Ok(Err(error)) => {
                    tracing::debug!(error = error_chain(&error), "cannot save the peers' addresses")
                }
                _ => saved = current,
            }
        }
    });
}
