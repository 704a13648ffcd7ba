//! Lets the rewritten form of a snapshot keep packs that depend on no base, so that bulk data is written only once.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::RegionName;

use crate::error::ReadError;
use crate::read::chunk_reader::Location;
use crate::read::view::View;
use crate::write::delta::DeltaWriter;
use crate::write::ingest::Spans;

/// Takes over those of a snapshot's self-contained packs that these positions fill at least by half, and returns the
/// other positions. The packs of `promoted` are left to the base that is made of it.
pub(super) fn adopt_packs(
    delta: &mut DeltaWriter,
    (old, promoted): (&View, &View),
    region: &RegionName,
    changed: &Spans,
) -> Result<Spans, ReadError> {
    let index = &old.chunk_index;
    let mut places = Vec::new();
    let mut live: BTreeMap<u32, u64> = BTreeMap::new();
    for (position, _) in changed.0.iter().flat_map(|span| old.changed(region, span.clone())) {
        if let Some(Location::Indexed(place)) = old.locate(region, *position)? {
            *live.entry(place.pack).or_default() +=
                u64::from(index.directory(place.pack).weight(place.chunk));
            places.push((*position, place));
        }
    }
    let mut adopted = BTreeSet::new();
    for (number, live_bytes) in live {
        let (pack, directory) = &index.packs()[number as usize];
        let is_free =
            directory.is_all_self_contained() && promoted.chunk_index.pack_number(&pack.id).is_none();
        if is_free && 2 * live_bytes >= pack.bytes {
            delta.adopt(*pack, directory.clone());
            adopted.insert(number);
        }
    }
    places.retain(|(_, place)| adopted.contains(&place.pack));
    let chunks: Vec<_> =
        places.iter().map(|(position, place)| (*position, Some(index.id_at(*place)))).collect();
    if !chunks.is_empty() {
        delta.set(region, &chunks)?;
    }
    Ok(changed.without(places.iter().map(|(position, _)| *position)))
}
