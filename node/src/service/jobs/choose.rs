//! Finds the snapshot that an operator has named for a rollback.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use sustain_proto::human::quoted;
use sustain_proto::{Held, ServiceName, SnapshotId};
use sustain_store::{ReadError, Store};

use crate::exit;
use crate::failure::Failure;
use crate::service::types::requests::{Chosen, Selector};

/// The end of the year 9999, after which RFC 3339 has no times.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// Looks for a pin of this name, then for the newest snapshot of `branch` up to the time, or else for an id. Blocks.
pub(crate) fn choose(
    store: &Store,
    service: &ServiceName,
    branch: &BTreeSet<Held>,
    Selector { text, time_ms }: &Selector,
) -> Result<Chosen, Failure> {
    let failed = |error: ReadError| Failure::of(&error, error.kind());
    let hint = format!(
        "`snapctl log {service}` lists its snapshots, and `snapctl pins` the pins; a time is like \
         '10m ago', 14:30 or '2027-03-01 14:30'"
    );
    let missing = |what: String| Failure::new(exit::NOT_FOUND, what).with_hint(hint.clone());
    let pins = store.pins().map_err(|error| Failure::of(&error, error.kind()))?;
    let snapshot: SnapshotId = match (pins.iter().find(|pin| pin.name.as_str() == text), time_ms) {
        (Some(pin), _) => {
            pin.snapshot.ok_or_else(|| missing(format!("the snapshot of pin {text} is not stored")))?
        }
        (None, Some(time_ms)) => {
            let mut list: Vec<_> =
                store.snapshots_usable(service).into_iter().map(|(info, _)| info).collect();
            list.retain(|info| branch.contains(&Held { term: info.term, seq: info.seq }));
            let newest = list.iter().filter(|info| info.time_ms <= *time_ms).max_by_key(|info| info.seq);
            let oldest = list.iter().map(|info| info.time_ms).min().map_or_else(String::new, |time_ms| {
                let time = humantime::format_rfc3339_millis(
                    UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX)),
                );
                format!("; the oldest is of {time}")
            });
            newest.ok_or_else(|| missing(format!("no stored snapshot of {service} is that old{oldest}")))?.id
        }
        (None, None) => store.resolve(text).map_err(|error| match error {
            ReadError::Selector { .. } if text.contains('@') => failed(error),
            ReadError::Selector { .. } | ReadError::NotFound { .. } => missing(format!(
                "{} is not a snapshot of {service}, a time, or a pin on this node or the primary",
                quoted(text)
            )),
            error => failed(error),
        })?,
    };
    let (manifest, _) = store.manifest(snapshot).map_err(failed)?;
    if manifest.service != *service {
        let what = format!("snapshot {} belongs to {}, not to {service}", snapshot.short(), manifest.service);
        return Err(Failure::new(exit::USAGE, what).with_hint(hint));
    }
    Ok(Chosen {
        snapshot,
        position: Held { term: manifest.term, seq: manifest.seq },
        time_ms: manifest.time_ms,
    })
}
