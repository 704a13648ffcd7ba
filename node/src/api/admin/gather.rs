//! The routes that restore a snapshot into a directory and report the progress.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_gossip::{ErrorKind, GatherError, GatherReport};
use sustain_proto::{Held, ServiceName, SnapshotId};
use sustain_store::{Progress, SnapshotInfo, SnapshotReader};
use tokio::sync::oneshot;

use super::catch_up::wait_for_peers;
use super::state::AdminState;
use super::types::{GatherCall, GatherOptions, GatherProgress, GatherQuery};
use crate::blocking::blocking;
use crate::exit;
use crate::limits;
use crate::ops::operations::{self, CallerView, Failure, GatherOutput, PassedOver};
use crate::ops::snapshot_name::{Branch, SnapshotName};

/// The gathers whose progress can be queried, by the number that the caller chose.
#[derive(Debug, Default)]
pub(crate) struct Gathers(Mutex<BTreeMap<u64, Arc<Watch>>>);

/// The progress of one gather. Its [`Progress`] implementation tracks the fetch phase, or a push.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    writing: AtomicBool,
    fetched: Meter,
    written: Meter,
    cancelled: AtomicBool,
}

#[derive(Debug, Default)]
struct Meter {
    total: AtomicU64,
    done: AtomicU64,
}

impl Meter {
    fn begin(&self, bytes: u64) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(bytes, Ordering::Relaxed);
    }

    fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Watch {
    /// The bytes fetched so far, and the total.
    pub(super) fn fetched(&self) -> (u64, u64) {
        (self.fetched.done.load(Ordering::Relaxed), self.fetched.total.load(Ordering::Relaxed))
    }
}

impl Progress for Watch {
    fn total(&self, bytes: u64) {
        self.fetched.begin(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.fetched.advance(bytes);
    }

    fn cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }
}

/// Tracks the write phase, which is shown once the fetch is complete.
struct Writing<'a>(&'a Watch);

impl Progress for Writing<'_> {
    fn total(&self, bytes: u64) {
        self.0.written.begin(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.0.written.advance(bytes);
    }

    fn cancelled(&self) -> bool {
        self.0.cancelled()
    }
}

/// A gather or push whose caller is waiting. Dropping it, when the caller disconnects, cancels the operation.
pub(super) struct Call<'a> {
    gathers: &'a Gathers,
    number: Option<u64>,
    pub(super) watch: Arc<Watch>,
}

impl<'a> Call<'a> {
    pub(super) fn begin(gathers: &'a Gathers, number: Option<u64>) -> Self {
        let watch = Arc::new(Watch::default());
        let mut all = gathers.0.lock();
        let number = number.filter(|_| all.len() < limits::GATHERS_WATCHED_MAX);
        number.into_iter().for_each(|number| drop(all.insert(number, watch.clone())));
        drop(all);
        Self { gathers, number, watch }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.watch.cancelled.store(true, Ordering::Relaxed);
        self.number.into_iter().for_each(|number| drop(self.gathers.0.lock().remove(&number)));
    }
}

/// Returns the progress of the gather with the given number.
pub(super) async fn progress(
    state: Arc<AdminState>,
    call: GatherQuery,
) -> Result<Option<GatherProgress>, Failure> {
    let watch = state.gathers.0.lock().get(&call.watch).cloned();
    Ok(watch.map(|watch| {
        let writes = watch.writing.load(Ordering::Relaxed);
        let (doing, meter) = if writes { ("write", &watch.written) } else { ("fetch", &watch.fetched) };
        GatherProgress {
            doing: doing.to_owned(),
            bytes: meter.done.load(Ordering::Relaxed),
            bytes_total: meter.total.load(Ordering::Relaxed),
        }
    }))
}

pub(super) async fn gather(
    state: Arc<AdminState>,
    options: Result<GatherOptions, Failure>,
    call: GatherCall,
) -> Result<GatherOutput, Failure> {
    let GatherOptions { identities, fetch_only } = options?;
    if !fetch_only {
        let to = call.to.clone();
        blocking(move || CallerView { identities }.check([&to])).await?;
    }
    let started = Instant::now();
    let watched = Call::begin(&state.gathers, call.watch);
    let mut waiting = VecDeque::from(candidates(&state, &call.snapshot).await?);
    let mut passed_over = Vec::new();
    let mut choices = 1;
    while let Some(candidate) = waiting.pop_front() {
        let gathered = if fetch_only {
            fetch_one(&state, candidate.id, &watched.watch).await
        } else {
            gather_one(&state, candidate.id, &call, &watched.watch).await
        };
        let failure = match gathered {
            Ok((report, mut output)) => {
                output.bytes_fetched = report.bytes_fetched;
                output.bytes_resumed = report.bytes_resumed;
                output.liars = report.liars.into_iter().collect();
                output.passed_over = passed_over;
                output.seconds = started.elapsed().as_secs_f64();
                return Ok(output);
            }
            Err(failure) => failure,
        };
        // A rebase removes the packs of a snapshot to which it gives a new ID.
        if may_spare_older(&failure)
            && choices < limits::CHOICES_MAX
            && let Ok(id) = operations::resolve(&state.store, &candidate.id.to_string())
            && id != candidate.id
        {
            choices += 1;
            waiting.push_front(Candidate { id, ..candidate });
            continue;
        }
        if waiting.is_empty() || !may_spare_older(&failure) {
            return Err(failure);
        }
        tracing::warn!(snapshot = %candidate.id, reason = failure.error, "falling back to an older snapshot");
        passed_over.push(PassedOver { snapshot: candidate.id, seq: candidate.seq, reason: failure.error });
    }
    Err(operations::resolve(&state.store, &call.snapshot)
        .err()
        .unwrap_or_else(|| Failure::new(exit::NOT_FOUND, format!("there is no {}", call.snapshot))))
}

/// Whether an older snapshot may be available after this failure to get a newer one.
pub(super) fn may_spare_older(failure: &Failure) -> bool {
    [exit::NOT_FOUND, exit::UNREACHABLE, exit::CORRUPT].contains(&failure.exit_code)
}

/// Makes a snapshot complete in the store.
async fn fetch_one(
    state: &AdminState,
    snapshot: SnapshotId,
    watch: &Arc<Watch>,
) -> Result<(GatherReport, GatherOutput), Failure> {
    let report = state.cluster.gather(snapshot, watch.clone()).await.map_err(|error| failed(&error))?;
    let output = GatherOutput {
        snapshot,
        bytes_out: 0,
        bytes_lost: 0,
        bytes_fetched: 0,
        bytes_resumed: 0,
        liars: Vec::new(),
        passed_over: Vec::new(),
        seconds: 0.0,
    };
    Ok((report, output))
}

/// Fetches a snapshot and writes it to the directory, overlapping the two where that is faster.
async fn gather_one(
    state: &AdminState,
    snapshot: SnapshotId,
    call: &GatherCall,
    watch: &Arc<Watch>,
) -> Result<(GatherReport, GatherOutput), Failure> {
    watch.writing.store(false, Ordering::Relaxed);
    let (fetched, written) = fetch_and_write(state, snapshot, call, watch).await;
    let fetched = fetched.map_err(|error| failed(&error))?;
    if let Some(output) = written {
        return Ok((fetched, output));
    }
    let (store, to, watch) = (state.store.clone(), call.to.clone(), watch.clone());
    let replaces = call.force;
    let write = move || {
        // A rebase may have changed its ID in the meantime.
        operations::with_snapshot(&store, &snapshot.to_string(), |snapshot| {
            operations::gather(&store, snapshot, &to, replaces, &Writing(&watch))
        })
    };
    Ok((fetched, blocking(write).await?))
}

/// Fetches a snapshot and writes it concurrently. If the write did not start or failed, the caller repeats it from
/// the store, which reports the actual error.
async fn fetch_and_write(
    state: &AdminState,
    snapshot: SnapshotId,
    call: &GatherCall,
    watch: &Arc<Watch>,
) -> (Result<GatherReport, GatherError>, Option<GatherOutput>) {
    let (sender, receiver) = oneshot::channel();
    let (to, replaces, watched) = (call.to.clone(), call.force, watch.clone());
    let opened = move |reader: SnapshotReader| {
        let write = move || {
            let wait = || {
                std::thread::sleep(limits::WRITTEN_AHEAD_LOOK);
                !watched.writing.load(Ordering::Acquire)
            };
            operations::write_regions(&to, replaces, |target| {
                reader.restore_as_it_comes(target, &Writing(&watched), &wait)
            })
        };
        // If the receiver is gone, the operation is cancelled.
        let _ = sender.send(tokio::task::spawn_blocking(write));
    };
    let fetched = state.cluster.gather_and_read(snapshot, watch.clone(), opened).await;
    watch.writing.store(true, Ordering::Release);
    // The writer stops soon if the fetch was incomplete. Wait for it before anything else writes to the directory.
    let written = match receiver.await {
        Ok(writing) => writing.await.ok(),
        Err(_) => None,
    };
    (fetched, written.and_then(Result::ok))
}

pub(super) fn failed(error: &GatherError) -> Failure {
    let exit_code = match error.kind() {
        ErrorKind::NotFound => exit::NOT_FOUND,
        ErrorKind::Unreachable => exit::UNREACHABLE,
        ErrorKind::Corrupt => exit::CORRUPT,
        ErrorKind::Cancelled => exit::INTERRUPTED,
        _ => exit::FAILURE,
    };
    Failure::new(exit_code, error_chain(error)).with_hint("`snapctl status` shows which nodes can be reached")
}

/// A snapshot that the gather may use.
pub(super) struct Candidate {
    pub(super) id: SnapshotId,
    pub(super) seq: Option<u64>,
}

/// Resolves a selector. `SERVICE@latest` yields all local and replicated snapshots of the service, newest first.
/// Other selectors yield a local snapshot or an ID that other nodes may know.
pub(super) async fn candidates(state: &AdminState, selector: &str) -> Result<Vec<Candidate>, Failure> {
    let store = state.store.clone();
    let text = selector.to_owned();
    let name = blocking(move || SnapshotName::parse(&store, &text, None)).await?;
    if let SnapshotName::Latest(service) = &name {
        return newest_first(state, service).await;
    }
    // Do not count only the complete local snapshots: this node may have only fragments of some.
    if let Some(candidates) = nth_newest(state, &name).await {
        return Ok(candidates);
    }
    let store = state.store.clone();
    let requested = name.clone();
    let id = match blocking(move || requested.find(&store, Branch::Newest)).await {
        Ok(id) => id,
        Err(failure) => resolve_in_cluster(state, &name, failure).await?,
    };
    Ok(vec![Candidate { id, seq: None }])
}

/// Resolves an ID that the local store does not know to a replicated snapshot, or to its new ID after a rebase.
/// Returns `failure` if the selector is neither.
async fn resolve_in_cluster(
    state: &AdminState,
    name: &SnapshotName,
    failure: Failure,
) -> Result<SnapshotId, Failure> {
    let Some(prefix) = name.id_prefix() else { return Err(failure) };
    let service = if let SnapshotName::Id { service, .. } = name { service.as_ref() } else { None };
    let listed = if failure.exit_code == exit::NOT_FOUND {
        find_by_prefix(state, service, &prefix).await?
    } else {
        None
    };
    if let Some(id) = listed {
        return Ok(id);
    }
    // If the store has the snapshot, it was refused because it belongs to another service.
    if service.is_some() && state.store.resolve(&prefix).is_ok() {
        return Err(failure);
    }
    let requested: SnapshotId = prefix.parse().map_err(|_| failure)?;
    wait_for_peers(state).await;
    Ok(state.cluster.renamed(requested).await.unwrap_or(requested))
}

/// Finds the replicated snapshot with this ID prefix, for snapshots that are not complete on this node.
async fn find_by_prefix(
    state: &AdminState,
    service: Option<&ServiceName>,
    prefix: &str,
) -> Result<Option<SnapshotId>, Failure> {
    let mut found = BTreeSet::new();
    for newest in state.cluster.keeping().await.into_iter().flat_map(|keeping| keeping.newest) {
        if service.is_some_and(|service| *service != newest.level.service) {
            continue;
        }
        let lines = state.cluster.lines(&newest.level.service).await;
        let ids = lines.into_iter().flat_map(|line| line.snapshots).map(|(id, _)| id);
        found.extend(ids.filter(|id| id.to_string().starts_with(prefix)));
    }
    if found.len() > 1 {
        let what = format!("the prefix {prefix} matches {} snapshots", found.len());
        return Err(Failure::new(exit::USAGE, what).with_hint("give more digits of the ID"));
    }
    Ok(found.pop_first())
}

/// Resolves `SERVICE@-N` across the cluster. Returns every ID that rebases have given that snapshot.
async fn nth_newest(state: &AdminState, name: &SnapshotName) -> Option<Vec<Candidate>> {
    let SnapshotName::Before { service, count } = name else { return None };
    let sorted = sorted(state, service).await.ok()?;
    let all: BTreeSet<Held> = sorted.iter().map(|(_, held)| *held).collect();
    let wanted = all.into_iter().rev().nth(*count)?;
    let versions = sorted.into_iter().rev().filter(|(_, held)| *held == wanted);
    Some(versions.map(|(id, held)| Candidate { id, seq: Some(held.seq) }).collect())
}

async fn newest_first(state: &AdminState, service: &ServiceName) -> Result<Vec<Candidate>, Failure> {
    let newest = sorted(state, service).await?.into_iter().rev().take(limits::GATHER_CANDIDATES_MAX);
    Ok(newest.map(|(id, held)| Candidate { id, seq: Some(held.seq) }).collect())
}

/// All known snapshots of a service, oldest first.
pub(super) async fn sorted(
    state: &AdminState,
    service: &ServiceName,
) -> Result<Vec<(SnapshotId, Held)>, Failure> {
    let (store, named) = (state.store.clone(), service.clone());
    let own = blocking(move || Ok(store.snapshots_known(&named))).await?;
    let held = |info: &SnapshotInfo| Held { term: info.term, seq: info.seq };
    let mut known: BTreeMap<SnapshotId, Held> =
        own.into_iter().map(|(info, _)| (info.id, held(&info))).collect();
    wait_for_peers(state).await;
    known.extend(state.cluster.known_snapshots(service).await);
    let mut sorted: Vec<_> = known.into_iter().collect();
    // A greater term wins.
    sorted.sort_by_key(|(id, held)| (*held, *id));
    Ok(sorted)
}
