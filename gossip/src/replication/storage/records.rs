//! Loads the claim and the catalogs at startup, and stores the claim.

use std::sync::Arc;

use sustain_proto::Format;

use super::catalog_log::{self, CatalogLog};
use super::error::ReplicaStoreError;
use super::files::{Directory, Found};
use crate::replication::logic::{Branch, Catalog, Claim};

const CLAIM: Format = Format { name: "claim", magic: *b"SUCl", version: 1, bytes_max: 4 << 10 };
const CLAIM_NAME: &str = "claim";

/// The state found on disk.
#[derive(Default)]
pub(super) struct Records {
    pub(super) claim: Option<Claim>,
    pub(super) catalogs: Vec<Arc<Catalog>>,
    /// Branches with a damaged catalog file.
    pub(super) damaged: Vec<Branch>,
    pub(super) catalog_log: CatalogLog,
}

impl Records {
    /// Reads all files and quarantines the damaged ones.
    pub(super) fn read(directory: &Directory) -> Result<Self, ReplicaStoreError> {
        let mut records = Self::default();
        let (names, quarantined) = directory.names()?;
        records.damaged.extend(quarantined.iter().filter_map(|name| catalog_log::branch_of(name)));
        for name in names {
            if name == CLAIM_NAME {
                records.claim = read_claim(directory)?;
            } else if let Some(branch) =
                catalog_log::branch_of(&name).filter(|_| name.ends_with(catalog_log::WHOLE))
            {
                let (catalog, is_damaged) = records.catalog_log.read(directory, &branch)?;
                records.catalogs.extend(catalog.map(Arc::new));
                records.damaged.extend(is_damaged.then_some(branch));
            }
        }
        Ok(records)
    }
}

fn read_claim(directory: &Directory) -> Result<Option<Claim>, ReplicaStoreError> {
    let reason = match directory.read(CLAIM_NAME, CLAIM.bytes_max)? {
        Found::Damaged(reason) => reason,
        Found::Bytes(bytes) => match sustain_proto::decode(CLAIM, &bytes) {
            Ok(claim) => return Ok(Some(claim)),
            Err(error) => error.to_string(),
        },
    };
    directory.quarantine(CLAIM_NAME, &reason).map(|()| None)
}

/// Replaces the claim.
pub(super) fn write_claim(directory: &Directory, claim: &Claim) -> Result<(), ReplicaStoreError> {
    let bytes = sustain_proto::encode(CLAIM, claim);
    let bytes = bytes.map_err(|source| ReplicaStoreError::Encode { what: "the claim".to_owned(), source })?;
    directory.replace(CLAIM_NAME, bytes)
}
