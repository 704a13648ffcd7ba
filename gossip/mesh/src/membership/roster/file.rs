//! The roster file, which is replaced atomically and synced.

use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;

use serde::{Deserialize, Serialize};
use sustain_base::replace_file;
use sustain_proto::{Fact, Format};

use crate::error::RosterFileError;
use crate::limits;
use crate::membership::roster::Roster;

const FORMAT: Format =
    Format { name: "roster", magic: *b"SURf", version: 1, bytes_max: limits::ROSTER_FILE_BYTES_MAX };

#[derive(Serialize, Deserialize)]
struct Body {
    facts: Vec<Fact>,
}

/// Writes the roster file of a node that has not started yet.
///
/// # Errors
/// Fails on an I/O error.
pub fn save_roster(path: &Path, roster: &Roster) -> Result<(), RosterFileError> {
    save(path, roster.facts().iter().collect())
}

/// Replaces the file with these facts.
pub(crate) fn save(path: &Path, facts: Vec<Fact>) -> Result<(), RosterFileError> {
    let bytes = sustain_proto::encode(FORMAT, &Body { facts });
    let bytes = bytes.map_err(|source| RosterFileError::Damaged { path: path.to_owned(), source })?;
    replace(path, &bytes)
}

/// Reads the facts, or returns `None` if the file does not exist.
pub fn load(path: &Path) -> Result<Option<Vec<Fact>>, RosterFileError> {
    let Some(bytes) = read(path, limits::ROSTER_FILE_BYTES_MAX)? else { return Ok(None) };
    let body: Body = sustain_proto::decode(FORMAT, &bytes)
        .map_err(|source| RosterFileError::Damaged { path: path.to_owned(), source })?;
    Ok(Some(body.facts))
}

/// Reads a file of bounded size, or returns `None` if it does not exist.
pub fn read(path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>, RosterFileError> {
    let failed = |source| RosterFileError::Disk { action: "read", path: path.to_owned(), source };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let mut bytes = Vec::new();
    file.take(bytes_max as u64 + 1).read_to_end(&mut bytes).map_err(failed)?;
    Ok(Some(bytes))
}

/// As [`replace_file`], with the path in the error.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), RosterFileError> {
    let failed = |source| RosterFileError::Disk { action: "write", path: path.to_owned(), source };
    replace_file(path, bytes).map_err(failed)
}
