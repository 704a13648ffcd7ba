//! Finds the snapshot that an operator has named for a rollback.

use std::collections::BTreeSet;

use sustain_proto::{Held, ServiceName};
use sustain_store::Store;
use sustain_store::limits::PREFIX_DIGITS_MIN;

use crate::exit;
use crate::failure::Failure;
use crate::ops::snapshot_name::{Branch, SnapshotName, as_missing};
use crate::service::types::requests::{Chosen, Selector};

/// Finds the named snapshot. A time selects among those of `branch`. Blocks.
pub(crate) fn choose(
    store: &Store,
    service: &ServiceName,
    branch: &BTreeSet<Held>,
    Selector { text, time_ms }: &Selector,
) -> Result<Chosen, Failure> {
    let name = match (SnapshotName::parse(store, text, Some(service)), *time_ms) {
        (Ok(pin @ SnapshotName::Pinned(_)), _) => pin,
        (_, Some(time_ms)) => SnapshotName::At { service: service.clone(), time_ms },
        (name, None) if text.contains('@') => name?,
        (name, None) => name.map_err(as_missing)?,
    };
    let found = name.find(store, Branch::Running(branch));
    let snapshot = if text.len() < PREFIX_DIGITS_MIN { found.map_err(as_missing)? } else { found? };
    let (manifest, _) = store.manifest(snapshot).map_err(|error| Failure::of(&error, error.kind()))?;
    if manifest.service != *service {
        let what = format!("snapshot {} belongs to {}, not to {service}", snapshot.short(), manifest.service);
        return Err(
            Failure::new(exit::USAGE, what).with_hint(format!("`snapctl log {service}` lists its snapshots"))
        );
    }
    Ok(Chosen {
        snapshot,
        position: Held { term: manifest.term, seq: manifest.seq },
        time_ms: manifest.time_ms,
    })
}
