//! Finds the snapshot that an operator has named for a rollback.

use std::collections::BTreeSet;

use sustain_proto::human::quoted;
use sustain_proto::{Held, ServiceName, SnapshotId};
use sustain_store::{ReadError, Store};

use crate::failure::Failure;
use crate::service::types::requests::{Chosen, Selector};

/// Looks for a pin of this name, then for the newest snapshot of `branch` up to the time, or else for an id. Blocks.
pub(crate) fn choose(
    store: &Store,
    service: &ServiceName,
    branch: &BTreeSet<Held>,
    Selector { text, time_ms }: &Selector,
) -> Result<Chosen, Failure> {
    let failed = |error: ReadError| Failure::of(&error, error.kind());
    let hint = format!("`snapctl log {service}` lists its snapshots, and `snapctl pins` the pins");
    let missing = |what: String| Failure::new(10, what).with_hint(hint.clone());
    let pins = store.pins().map_err(|error| Failure::of(&error, error.kind()))?;
    let snapshot: SnapshotId = match (pins.iter().find(|pin| pin.name.as_str() == text), time_ms) {
        (Some(pin), _) => {
            pin.snapshot.ok_or_else(|| missing(format!("the snapshot of pin {text} is not stored")))?
        }
        (None, Some(time_ms)) => {
            let mut list = store.snapshots(Some(service)).map_err(failed)?;
            list.retain(|info| {
                info.time_ms <= *time_ms && branch.contains(&Held { term: info.term, seq: info.seq })
            });
            let newest = list.iter().max_by_key(|info| info.seq);
            newest.ok_or_else(|| missing(format!("no stored snapshot of {service} is that old")))?.id
        }
        (None, None) => store.resolve(text).map_err(|error| match error {
            ReadError::Selector { .. } if text.contains('@') => failed(error),
            ReadError::Selector { .. } | ReadError::NotFound { .. } => {
                missing(format!("{} is not a snapshot of {service}, a pin or a time", quoted(text)))
            }
            error => failed(error),
        })?,
    };
    let (manifest, _) = store.manifest(snapshot).map_err(failed)?;
    if manifest.service != *service {
        let what = format!("snapshot {} belongs to {}, not to {service}", snapshot.short(), manifest.service);
        return Err(Failure::new(2, what).with_hint(hint));
    }
    Ok(Chosen {
        snapshot,
        position: Held { term: manifest.term, seq: manifest.seq },
        time_ms: manifest.time_ms,
    })
}
