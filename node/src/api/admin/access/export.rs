//! Reads regions of a snapshot for `snapctl export`. The data is streamed, because a sandboxed daemon cannot write to
//! the caller's directories.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_base::for_each_ahead;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Region, RegionName, ServiceName, SnapshotId, chunk_bytes_at, describe_markers};
use sustain_store::{SnapshotReader, Store, behind};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio_util::io::ReaderStream;

use super::export_stream::{ExportEvent, ExportSink, Exported, encode};
use crate::api::admin::current::{Current, Place, wait_for_disk};
use crate::api::admin::gather::{self, Call, may_spare_older};
use crate::api::admin::state::AdminState;
use crate::exit;
use crate::failure::Failure;
use crate::ops::operations;
use crate::ops::snapshot_name::{SnapshotName, as_missing};

/// The interval between progress events during a fetch. Sending one also detects a caller that has gone.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Bytes of the response that wait for the caller.
const BUFFER_BYTES: usize = 4 * CHUNK_BYTES;

/// The chunks that one thread decodes at a time, and the batches of them that are decoded ahead of the caller.
const BATCH_CHUNKS: usize = 32;
const BATCHES_AHEAD: usize = 3;

/// A request for the contents of regions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportCall {
    /// The service.
    pub service: ServiceName,
    /// `latest`, `-N`, a time in RFC 3339 and UTC, the name of a pin on this node, or an ID or ID prefix.
    pub snapshot: String,
    /// The regions, which must all exist. Without any, the snapshot is only chosen and fetched.
    pub regions: Vec<RegionName>,
}

impl ExportCall {
    /// Creates a request.
    #[must_use]
    pub const fn new(service: ServiceName, snapshot: String, regions: Vec<RegionName>) -> Self {
        Self { service, snapshot, regions }
    }

    /// The snapshot in the syntax of [`operations::resolve`].
    fn selector(&self, store: &Store) -> Result<String, Failure> {
        let selector = format!("{}@{}", self.service, self.snapshot);
        if !self.snapshot.starts_with('-') {
            SnapshotName::parse(store, &selector, None).map_err(as_missing)?;
        }
        Ok(selector)
    }
}

/// Exports a snapshot that is complete in `store`.
///
/// # Errors
/// If the snapshot or a region is missing, the data is damaged or its key is missing, or `sink` fails.
pub fn export_from_store(store: &Store, call: &ExportCall, sink: &mut ExportSink<'_>) -> Result<(), Failure> {
    send(&operations::open(store, &call.selector(store)?)?, call, None, sink)
}

fn region_of<'a>(reader: &'a SnapshotReader, name: &RegionName) -> Result<&'a Region, Failure> {
    reader.regions().iter().find(|region| region.name == *name).ok_or_else(|| {
        let all: Vec<&str> = reader.regions().iter().map(|region| region.name.as_str()).collect();
        let (service, all) = (&reader.manifest().service, all.join(", "));
        Failure::new(
            exit::NOT_FOUND,
            format!("the snapshot of {service} has no region {name}; it has: {all}"),
        )
        .with_hint("--region NAME exports another region than the disk; only a UEFI guest has variables")
    })
}

fn send(
    reader: &SnapshotReader,
    call: &ExportCall,
    warning: Option<String>,
    sink: &mut ExportSink<'_>,
) -> Result<(), Failure> {
    let (snapshot, manifest) = (reader.snapshot(), reader.manifest());
    if manifest.service != call.service {
        let what =
            format!("snapshot {} belongs to {}, not to {}", snapshot.short(), manifest.service, call.service);
        return Err(Failure::new(exit::NOT_FOUND, what)
            .with_hint(format!("`snapctl log {}` lists its snapshots", call.service)));
    }
    let regions = call.regions.iter().map(|name| region_of(reader, name)).collect::<Result<Vec<_>, _>>()?;
    let data_bytes = |region: &&Region| -> u64 {
        reader
            .data_positions(&region.name)
            .map(|position| chunk_bytes_at(region.bytes, position) as u64)
            .sum()
    };
    let mut warnings = Vec::from_iter(warning);
    if reader.lost_chunks().is_some_and(|lost| call.regions.contains(&lost.region)) {
        let lost = reader.lost_ranges().map_err(|error| Failure::of(&error, error.kind()))?;
        if !lost.is_empty() {
            warnings.push(describe_markers(lost.iter().map(|lost| lost.bytes.end - lost.bytes.start).sum()));
        }
    }
    let all = reader.regions().iter().map(|region| region.name.clone());
    let exported = Exported {
        snapshot,
        seq: manifest.seq,
        time_ms: manifest.time_ms,
        region_bytes: regions.iter().map(|region| region.bytes).collect(),
        data_bytes: regions.iter().map(data_bytes).sum(),
        other_regions: all.filter(|name| !call.regions.contains(name)).collect(),
        warning: warnings.into_iter().reduce(|first, next| format!("{first}; {next}")),
    };
    sink(ExportEvent::Opened(exported), &[])?;
    for (index, region) in regions.iter().enumerate() {
        send_region(reader, index, region, sink)?;
    }
    sink(ExportEvent::Done, &[])
}

/// Sends the chunks of the region with this index in the call, in ascending order.
fn send_region(
    reader: &SnapshotReader,
    index: usize,
    region: &Region,
    sink: &mut ExportSink<'_>,
) -> Result<(), Failure> {
    let mut positions = reader.data_positions(&region.name);
    let batches = std::iter::repeat_with(|| positions.by_ref().take(BATCH_CHUNKS).collect::<Vec<u64>>());
    let read = |position: u64| {
        let mut chunk = vec![0; chunk_bytes_at(region.bytes, position)];
        reader
            .read_chunk(&region.name, position, &mut chunk)
            .map_err(|error| Failure::of(&error, error.kind()))?;
        Ok((position * CHUNK_BYTES as u64, chunk))
    };
    // The guests of this node come first.
    let read_all =
        |batch: Vec<u64>| behind(|| batch.into_iter().map(read).collect::<Result<Vec<_>, Failure>>());
    for_each_ahead(batches.take_while(|batch| !batch.is_empty()), BATCHES_AHEAD, read_all, |chunks| {
        for (offset, chunk) in chunks {
            sink(ExportEvent::Data { region: index, offset, bytes: chunk.len() }, &chunk)?;
        }
        Ok(())
    })
}

pub(super) fn export(state: Arc<AdminState>, call: ExportCall) -> axum::body::Body {
    let ((mut ours, theirs), runtime) = (tokio::io::duplex(BUFFER_BYTES), Handle::current());
    // The task ends at its next event after the response is dropped or the node begins to stop.
    drop(state.tasks.clone().spawn_blocking(move || {
        let mut sink = |event: ExportEvent, data: &[u8]| {
            let written =
                runtime.block_on(state.cancel.run_until_cancelled(ours.write_all(&encode(&event, data)?)));
            written
                .and_then(Result::ok)
                .ok_or_else(|| Failure::new(exit::INTERRUPTED, "the export was cancelled"))
        };
        if let Err(failure) = choose_and_send(&state, &runtime, &call, &mut sink) {
            // Fails only if nobody is left to tell.
            let _ = sink(ExportEvent::Failed(failure), &[]);
        }
    }));
    axum::body::Body::from_stream(ReaderStream::with_capacity(theirs, BUFFER_BYTES))
}

fn choose_and_send(
    state: &Arc<AdminState>,
    runtime: &Handle,
    call: &ExportCall,
    sink: &mut ExportSink<'_>,
) -> Result<(), Failure> {
    let mut current = Current::Newest;
    if call.snapshot == "latest" {
        current = runtime.block_on(wait_for_disk(state, &call.service, Place::AnyNode));
    }
    let reader = fetch_and_open(state, runtime, call, &mut |event, data| {
        if matches!((&event, &current), (ExportEvent::Skipped { .. }, Current::Newest)) {
            current = Current::Unknown(format!("this is not the latest snapshot of {}", call.service));
        }
        sink(event, data)
    })?;
    send(&reader, call, current.shortfall(&call.service, reader.manifest().seq), sink)
}

/// Opens the selected snapshot, or for `latest` the newest one that the reachable nodes can supply.
fn fetch_and_open(
    state: &Arc<AdminState>,
    runtime: &Handle,
    call: &ExportCall,
    sink: &mut ExportSink<'_>,
) -> Result<SnapshotReader, Failure> {
    let selector = call.selector(&state.store)?;
    let mut waiting = runtime.block_on(gather::candidates(state, &selector))?.into_iter().peekable();
    if waiting.peek().is_some() && !state.store.keys(&call.service).keys.iter().any(|key| key.here) {
        let what = format!("this node lacks the key of {}, so it may only store its snapshots", call.service);
        return Err(
            Failure::new(exit::KEY, what).with_hint("run the command on a node that can run the service")
        );
    }
    while let Some(candidate) = waiting.next() {
        let fetched = fetch(state, runtime, candidate.id, sink);
        // A rebase may have changed its ID in the meantime.
        match fetched.and_then(|()| operations::open(&state.store, &candidate.id.to_string())) {
            Err(failure) if waiting.peek().is_some() && may_spare_older(&failure) => {
                sink(ExportEvent::Skipped { snapshot: candidate.id, reason: failure.error }, &[])?;
            }
            outcome => return outcome,
        }
    }
    // Reports what the store has instead.
    operations::open(&state.store, &selector)
}

fn fetch(
    state: &AdminState,
    runtime: &Handle,
    snapshot: SnapshotId,
    sink: &mut ExportSink<'_>,
) -> Result<(), Failure> {
    let call = Call::begin(&state.gathers, None);
    let mut fetching = std::pin::pin!(state.cluster.gather(snapshot, call.watch.clone()));
    loop {
        if let Ok(fetched) =
            runtime.block_on(async { tokio::time::timeout(PROGRESS_INTERVAL, &mut fetching).await })
        {
            return fetched.map(drop).map_err(|error| gather::failed(&error));
        }
        let (bytes, bytes_total) = call.watch.fetched();
        sink(ExportEvent::Fetching { bytes, bytes_total }, &[])?;
    }
}
