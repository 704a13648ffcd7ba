//! Each line's catalog in two files: all of it as it once was, and frames with what was new in each one since. So a
//! snapshot costs its own entry and not those of all others.
//!
//! A frame counts only beside the file that it was written for. When the frames have outgrown that, it is written anew.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sustain_proto::{Format, NodeId, ServiceName, Term};
use sustain_store::frames::{Salt, follows, frame, read_frame};

use super::error::ReplicaStoreError;
use super::files::{Folder, Found, check};
use crate::limits;
use crate::replication::logic::{Branch, Catalog, Page};

const CATALOG: Format =
    Format { name: "catalog", magic: *b"SUCa", version: 1, bytes_max: limits::CATALOG_FILE_BYTES_MAX };

/// The ends of the files' names.
pub(super) const WHOLE: &str = ".catalog";
const CHANGES: &str = ".changes";

/// The name of a line's file: the service, and the term's counter, node and nonce.
fn name_of(Branch { service, term }: &Branch, end: &str) -> String {
    format!("{service}.{:x}.{}.{:x}{end}", term.counter, term.node, term.nonce)
}

/// The line of a file, whichever of the two it is.
pub(super) fn line_of(name: &str) -> Option<Branch> {
    let mut words = name.strip_suffix(WHOLE).or_else(|| name.strip_suffix(CHANGES))?.split('.');
    let service = ServiceName::new(words.next()?).ok()?;
    let counter = u64::from_str_radix(words.next()?, 16).ok()?;
    let node: NodeId = words.next()?.parse().ok()?;
    let nonce = u64::from_str_radix(words.next()?, 16).ok()?;
    words.next().is_none().then_some(Branch { service, term: Term { counter, node, nonce } })
}

/// How far a line's files are.
#[derive(Debug, Clone, Copy)]
struct Written {
    salt: Salt,
    /// Bytes of the frames, and with how many of them all is written anew.
    end: u64,
    renew_at: u64,
}

impl Written {
    /// A catalog's file without any frames.
    fn whole(bytes: &[u8]) -> Self {
        let renew_at = limits::CATALOG_CHANGES_BYTES_MIN.max(bytes.len() as u64);
        Self { salt: Salt(check(bytes)), end: 0, renew_at }
    }
}

/// The lines whose files can be added to. Others are written whole.
#[derive(Debug, Default)]
pub(super) struct Books(Mutex<BTreeMap<Branch, Written>>);

impl Books {
    /// What a line's files say, and whether some of it is damaged, which is set aside then.
    pub(super) fn read(
        &self,
        folder: &Folder,
        line: &Branch,
    ) -> Result<(Option<Catalog>, bool), ReplicaStoreError> {
        let name = name_of(line, WHOLE);
        let decoded = match folder.read(&name, CATALOG.bytes_max)? {
            Found::Damaged(reason) => Err(reason),
            Found::Bytes(bytes) => match sustain_proto::decode::<Catalog>(CATALOG, &bytes) {
                Ok(catalog) if catalog.line() == *line => Ok((catalog, Written::whole(&bytes))),
                Ok(_) => Err("it is another line's".to_owned()),
                Err(error) => Err(error.to_string()),
            },
        };
        let (mut catalog, mut written) = match decoded {
            Ok(decoded) => decoded,
            Err(reason) => return folder.set_aside(&name, &reason).map(|()| (None, true)),
        };
        let name = name_of(line, CHANGES);
        let frames = folder.read_frames(&name, CATALOG.bytes_max)?;
        let mut rest = &frames[..];
        while let Some((page, bytes)) = read_frame::<Page>(written.salt, written.end, rest) {
            let Some(next) = page.onto(&catalog) else { break };
            catalog = next;
            written.end += bytes as u64;
            rest = &rest[bytes..];
        }
        if follows::<Page>(written.salt, written.end, rest) {
            return folder.set_aside(&name, "a change in it is damaged").map(|()| (Some(catalog), true));
        }
        self.0.lock().insert(line.clone(), written);
        Ok((Some(catalog), false))
    }

    /// Keeps a catalog instead of the one of its line that was kept before. It lasts when this returns.
    pub(super) fn write(
        &self,
        folder: &Folder,
        before: Option<&Catalog>,
        catalog: &Catalog,
    ) -> Result<(), ReplicaStoreError> {
        let line = catalog.line();
        // If this fails, nobody knows what the files say: then the next one is written whole.
        let written = self.0.lock().remove(&line).filter(|written| written.end < written.renew_at);
        let change = written.zip(before).and_then(|(written, before)| {
            let page = Page::between(before, catalog)?;
            Some((written, frame(written.salt, written.end, &page)?))
        });
        let written = match change {
            Some((written, frame)) => {
                folder.write_frame(&name_of(&line, CHANGES), written.end, &frame)?;
                Written { end: written.end + frame.len() as u64, ..written }
            }
            None => {
                let bytes = sustain_proto::encode(CATALOG, catalog);
                let what = || format!("the catalog of {}", catalog.service);
                let bytes = bytes.map_err(|source| ReplicaStoreError::Encode { what: what(), source })?;
                let written = Written::whole(&bytes);
                folder.replace(&name_of(&line, WHOLE), bytes)?;
                written
            }
        };
        self.0.lock().insert(line, written);
        Ok(())
    }

    /// Removes a line's files.
    pub(super) fn remove(&self, folder: &Folder, line: &Branch) -> Result<(), ReplicaStoreError> {
        self.0.lock().remove(line);
        folder.remove(&name_of(line, WHOLE))?;
        folder.remove(&name_of(line, CHANGES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_file_says_which_line_it_is() {
        let line = Branch {
            service: ServiceName::new("mail-2_x").unwrap(),
            term: Term { counter: 17, node: NodeId::from_bytes([7; 32]), nonce: u64::MAX },
        };
        assert_eq!(line_of(&name_of(&line, WHOLE)), Some(line.clone()));
        assert_eq!(line_of(&name_of(&line, CHANGES)), Some(line));
        for name in ["claim", ".catalog", "mail.catalog", "mail.1.2.3.catalog", "mail.1.zz.3.catalog.new"] {
            assert_eq!(line_of(name), None, "{name}");
        }
    }
}
