//! Stores each branch's catalog in two files: a complete copy, and a log of frames with later changes. A new snapshot
//! therefore costs one entry instead of the entire catalog.
//!
//! A frame is valid only for the complete copy that it was written against. That copy is rewritten when the log
//! outgrows it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sustain_proto::{Format, NodeId, ServiceName, Term};
use sustain_store::frames::{Salt, follows, frame, read_frame};

use super::error::ReplicaStoreError;
use super::files::{Directory, Found, checksum};
use crate::limits;
use crate::replication::logic::{Branch, Catalog, Page};

const CATALOG: Format =
    Format { name: "catalog", magic: *b"SUCa", version: 1, bytes_max: limits::CATALOG_FILE_BYTES_MAX };

/// File name suffixes.
pub(super) const WHOLE: &str = ".catalog";
const CHANGES: &str = ".changes";

/// The name of a branch's file: the service, and the term's counter, node and nonce.
fn name_of(Branch { service, term }: &Branch, suffix: &str) -> String {
    format!("{service}.{:x}.{}.{:x}{suffix}", term.counter, term.node, term.nonce)
}

/// Parses the branch from the name of either file.
pub(super) fn branch_of(name: &str) -> Option<Branch> {
    let mut words = name.strip_suffix(WHOLE).or_else(|| name.strip_suffix(CHANGES))?.split('.');
    let service = ServiceName::new(words.next()?).ok()?;
    let counter = u64::from_str_radix(words.next()?, 16).ok()?;
    let node: NodeId = words.next()?.parse().ok()?;
    let nonce = u64::from_str_radix(words.next()?, 16).ok()?;
    words.next().is_none().then_some(Branch { service, term: Term { counter, node, nonce } })
}

/// The write position in a branch's log.
#[derive(Debug, Clone, Copy)]
struct LogPosition {
    salt: Salt,
    /// The size of the log, and the size at which the complete copy is rewritten.
    end: u64,
    rewrite_at: u64,
}

impl LogPosition {
    /// The position after writing a complete copy.
    fn start(bytes: &[u8]) -> Self {
        let rewrite_at = limits::CATALOG_CHANGES_BYTES_MIN.max(bytes.len() as u64);
        Self { salt: Salt(checksum(bytes)), end: 0, rewrite_at }
    }
}

/// The positions of the logs that can be appended to. Other branches get a new complete copy.
#[derive(Debug, Default)]
pub(super) struct CatalogLog(Mutex<BTreeMap<Branch, LogPosition>>);

impl CatalogLog {
    /// Reads a branch's catalog. Also returns whether a file was damaged and has been quarantined.
    pub(super) fn read(
        &self,
        directory: &Directory,
        branch: &Branch,
    ) -> Result<(Option<Catalog>, bool), ReplicaStoreError> {
        let name = name_of(branch, WHOLE);
        let decoded = match directory.read(&name, CATALOG.bytes_max)? {
            Found::Damaged(reason) => Err(reason),
            Found::Bytes(bytes) => match sustain_proto::decode::<Catalog>(CATALOG, &bytes) {
                Ok(catalog) if catalog.line() == *branch => Ok((catalog, LogPosition::start(&bytes))),
                Ok(_) => Err("it belongs to another branch".to_owned()),
                Err(error) => Err(error.to_string()),
            },
        };
        let (mut catalog, mut position) = match decoded {
            Ok(decoded) => decoded,
            Err(reason) => return directory.quarantine(&name, &reason).map(|()| (None, true)),
        };
        let name = name_of(branch, CHANGES);
        let frames = directory.read_frames(&name, CATALOG.bytes_max)?;
        let mut rest = &frames[..];
        while let Some((page, bytes)) = read_frame::<Page>(position.salt, position.end, rest) {
            let Some(next) = page.onto(&catalog) else { break };
            catalog = next;
            position.end += bytes as u64;
            rest = &rest[bytes..];
        }
        if follows::<Page>(position.salt, position.end, rest) {
            return directory.quarantine(&name, "a frame is damaged").map(|()| (Some(catalog), true));
        }
        self.0.lock().insert(branch.clone(), position);
        Ok((Some(catalog), false))
    }

    /// Durably replaces the branch's catalog `before` with `catalog`.
    pub(super) fn write(
        &self,
        directory: &Directory,
        before: Option<&Catalog>,
        catalog: &Catalog,
    ) -> Result<(), ReplicaStoreError> {
        let branch = catalog.line();
        // After a failure the files are in an unknown state, so the next write must be a complete copy.
        let position = self.0.lock().remove(&branch).filter(|position| position.end < position.rewrite_at);
        let change = position.zip(before).and_then(|(position, before)| {
            let page = Page::between(before, catalog)?;
            Some((position, frame(position.salt, position.end, &page)?))
        });
        let position = match change {
            Some((position, frame)) => {
                directory.write_frame(&name_of(&branch, CHANGES), position.end, &frame)?;
                LogPosition { end: position.end + frame.len() as u64, ..position }
            }
            None => {
                let bytes = sustain_proto::encode(CATALOG, catalog);
                let what = || format!("the catalog of {}", catalog.service);
                let bytes = bytes.map_err(|source| ReplicaStoreError::Encode { what: what(), source })?;
                let position = LogPosition::start(&bytes);
                directory.replace(&name_of(&branch, WHOLE), bytes)?;
                position
            }
        };
        self.0.lock().insert(branch, position);
        Ok(())
    }

    /// Removes a branch's files.
    pub(super) fn remove(&self, directory: &Directory, branch: &Branch) -> Result<(), ReplicaStoreError> {
        self.0.lock().remove(branch);
        directory.remove(&name_of(branch, WHOLE))?;
        directory.remove(&name_of(branch, CHANGES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_identifies_branch() {
        let branch = Branch {
            service: ServiceName::new("mail-2_x").unwrap(),
            term: Term { counter: 17, node: NodeId::from_bytes([7; 32]), nonce: u64::MAX },
        };
        assert_eq!(branch_of(&name_of(&branch, WHOLE)), Some(branch.clone()));
        assert_eq!(branch_of(&name_of(&branch, CHANGES)), Some(branch));
        for name in ["claim", ".catalog", "mail.catalog", "mail.1.2.3.catalog", "mail.1.zz.3.catalog.new"] {
            assert_eq!(branch_of(name), None, "{name}");
        }
    }
}
