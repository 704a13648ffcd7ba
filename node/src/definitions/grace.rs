//! Counts how long this node has run since each service was deleted. Unlike the wall clock, that time cannot jump.

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sustain_base::replace_file;

use super::logic::view::{Definition, State};
use super::registry::{Definitions, Shared};

const FILE: &str = "deleted.json";

/// The contents of the file in a deleted service's run directory.
#[derive(Serialize, Deserialize)]
struct Count {
    /// The time in the fact of the deletion, which distinguishes it from earlier ones.
    deleted_ms: u64,
    running_ms: u64,
}

fn directory(shared: &Shared, deleted: &Definition) -> PathBuf {
    shared.run.join(deleted.name.as_str())
}

/// Reads the running time since a deletion. Without a readable file, the count begins again. Blocks.
pub(super) fn running_ms(shared: &Shared, deleted: &Definition) -> u64 {
    let contents = fs::read(directory(shared, deleted).join(FILE)).unwrap_or_default();
    match serde_json::from_slice::<Count>(&contents) {
        Ok(count) if count.deleted_ms == deleted.changed_ms => count.running_ms,
        _ => 0,
    }
}

fn add(shared: &Shared, deleted: &Definition, elapsed_ms: u64) -> io::Result<()> {
    let running_ms = running_ms(shared, deleted).saturating_add(elapsed_ms);
    let count = Count { deleted_ms: deleted.changed_ms, running_ms };
    let directory = directory(shared, deleted);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    replace_file(&directory.join(FILE), &serde_json::to_vec(&count)?)
}

impl Definitions {
    /// Adds running time to the count of each deleted service.
    pub(super) async fn count_running_time(&self, elapsed_ms: u64) {
        for deleted in self.list().into_iter().filter(|it| matches!(it.state, State::Deleted { .. })) {
            let service = deleted.name.clone();
            if let Ok(Err(error)) = self.blocking(move |shared| Ok(add(shared, &deleted, elapsed_ms))).await {
                tracing::warn!(%service, %error, "cannot save the time since the deletion; the purge may be late");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_is_frozen() {
        let count = Count { deleted_ms: 300, running_ms: 5 };
        assert_eq!(FILE, "deleted.json");
        crate::frozen::assert_bytes("deletion-count", &[serde_json::to_vec(&count).unwrap()]);
    }
}
