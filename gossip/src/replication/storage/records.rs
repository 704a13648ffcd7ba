//! The claim and the catalogs as they are kept in files.

use std::sync::Arc;

use sustain_proto::Format;

use super::catalog_log::{self, Books};
use super::error::ReplicaStoreError;
use super::files::{Folder, Found};
use crate::replication::logic::{Catalog, Claim};

const CLAIM: Format = Format { name: "claim", magic: *b"SUCl", version: 1, bytes_max: 4 << 10 };
const CLAIM_NAME: &str = "claim";

/// A line, which a catalog is of.
pub(super) use crate::replication::logic::Branch;

/// What was found.
#[derive(Default)]
pub(super) struct Records {
    pub(super) claim: Option<Claim>,
    pub(super) catalogs: Vec<Arc<Catalog>>,
    /// Lines of whose catalogs something is damaged.
    pub(super) damaged: Vec<Branch>,
    pub(super) books: Books,
}

impl Records {
    /// Reads all of them. Damaged ones are set aside.
    pub(super) fn read(folder: &Folder) -> Result<Self, ReplicaStoreError> {
        let mut records = Self::default();
        let (names, aside) = folder.names()?;
        records.damaged.extend(aside.iter().filter_map(|name| catalog_log::line_of(name)));
        for name in names {
            if name == CLAIM_NAME {
                records.claim = read_claim(folder)?;
            } else if let Some(line) =
                catalog_log::line_of(&name).filter(|_| name.ends_with(catalog_log::WHOLE))
            {
                let (catalog, is_damaged) = records.books.read(folder, &line)?;
                records.catalogs.extend(catalog.map(Arc::new));
                records.damaged.extend(is_damaged.then_some(line));
            }
        }
        Ok(records)
    }
}

fn read_claim(folder: &Folder) -> Result<Option<Claim>, ReplicaStoreError> {
    let reason = match folder.read(CLAIM_NAME, CLAIM.bytes_max)? {
        Found::Damaged(reason) => reason,
        Found::Bytes(bytes) => match sustain_proto::decode(CLAIM, &bytes) {
            Ok(claim) => return Ok(Some(claim)),
            Err(error) => error.to_string(),
        },
    };
    folder.set_aside(CLAIM_NAME, &reason).map(|()| None)
}

/// Replaces the claim.
pub(super) fn write_claim(folder: &Folder, claim: &Claim) -> Result<(), ReplicaStoreError> {
    let bytes = sustain_proto::encode(CLAIM, claim);
    let bytes = bytes.map_err(|source| ReplicaStoreError::Encode { what: "the claim".to_owned(), source })?;
    folder.replace(CLAIM_NAME, bytes)
}
