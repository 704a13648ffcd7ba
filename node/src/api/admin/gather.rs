//! Gathering into a folder: a snapshot that is named, or the newest one that can be had whole (P14).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use axum::Json;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Query, State};
use parking_lot::{Mutex, MutexGuard};
use sustain_gossip::{ErrorKind, GatherError, GatherReport};
use sustain_proto::{Held, ServiceName, SnapshotId};
use sustain_store::{Progress, SnapshotInfo, SnapshotReader, error_chain};
use tokio::sync::oneshot;

use super::api::{GatherCall, GatherProgress, GatherQuery};
use super::catch_up::until_peers_answer;
use super::routes::{AdminState, Answer, Shared, blocking, body, query};
use crate::limits;
use crate::ops::operations::{self, CallerView, Failure, GatherOutput, PassedOver};

/// Gatherings that somebody watches, by the numbers that they were given.
#[derive(Debug, Default)]
pub(crate) struct Gathers(Mutex<BTreeMap<u64, Arc<Watch>>>);

impl Gathers {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Watch>>> {
        self.0.lock()
    }
}

/// How far one gathering is. As progress it is that of the fetching, or of a push.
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

/// The writing's progress, which is shown when all is fetched.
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

/// A gathering, or a push, as long as its caller waits for it: who goes away has it stopped.
pub(super) struct Call<'a> {
    gathers: &'a Gathers,
    number: Option<u64>,
    pub(super) watch: Arc<Watch>,
}

impl<'a> Call<'a> {
    pub(super) fn begin(gathers: &'a Gathers, number: Option<u64>) -> Self {
        let watch = Arc::new(Watch::default());
        let mut all = gathers.all();
        let number = number.filter(|_| all.len() < limits::GATHERS_WATCHED_MAX);
        number.into_iter().for_each(|number| drop(all.insert(number, watch.clone())));
        drop(all);
        Self { gathers, number, watch }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.watch.cancelled.store(true, Ordering::Relaxed);
        self.number.into_iter().for_each(|number| drop(self.gathers.all().remove(&number)));
    }
}

/// How far a gathering is that was given this number.
pub(super) async fn progress(
    State(state): Shared,
    call: Result<Query<GatherQuery>, QueryRejection>,
) -> Answer<Option<GatherProgress>> {
    let call = query(call)?;
    let watch = state.gathers.all().get(&call.watch).cloned();
    Ok(Json(watch.map(|watch| {
        let writes = watch.writing.load(Ordering::Relaxed);
        let (doing, meter) = if writes { ("write", &watch.written) } else { ("fetch", &watch.fetched) };
        GatherProgress {
            doing: doing.to_owned(),
            bytes: meter.done.load(Ordering::Relaxed),
            bytes_total: meter.total.load(Ordering::Relaxed),
        }
    })))
}

pub(super) async fn gather(
    State(state): Shared,
    view: Result<Query<CallerView>, QueryRejection>,
    call: Result<Json<GatherCall>, JsonRejection>,
) -> Answer<GatherOutput> {
    let call = body(call)?;
    let (view, to) = (query(view)?, call.to.clone());
    blocking(move || view.check([&to])).await?;
    let started = Instant::now();
    let watched = Call::begin(&state.gathers, call.watch);
    let mut waiting = candidates(&state, &call.snapshot).await?.into_iter().peekable();
    let mut passed_over = Vec::new();
    while let Some(candidate) = waiting.next() {
        let failure = match one(&state, candidate.id, &call, &watched.watch).await {
            Ok((report, mut output)) => {
                output.bytes_fetched = report.bytes_fetched;
                output.bytes_resumed = report.bytes_resumed;
                output.liars = report.liars.into_iter().collect();
                output.passed_over = passed_over;
                output.seconds = started.elapsed().as_secs_f64();
                return Ok(Json(output));
            }
            Err(failure) => failure,
        };
        // Whatever else there is would fail in the same way.
        if waiting.peek().is_none() || ![10, 12, 13].contains(&failure.exit_code) {
            return Err(failure);
        }
        tracing::warn!(snapshot = %candidate.id, reason = failure.error, "passed over: an older snapshot is gathered");
        passed_over.push(PassedOver { snapshot: candidate.id, seq: candidate.seq, reason: failure.error });
    }
    Err(operations::resolve(&state.store, &call.snapshot)
        .err()
        .unwrap_or_else(|| Failure::new(10, format!("there is no {}", call.snapshot))))
}

/// Fetches a snapshot and writes it into the folder: what has come while the rest is on its way, where that pays.
async fn one(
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
        // A rebase may have renamed it meanwhile.
        operations::with_snapshot(&store, &snapshot.to_string(), |snapshot| {
            operations::gather(&store, snapshot, &to, replaces, &Writing(&watch))
        })
    };
    Ok((fetched, blocking(write).await?))
}

/// Fetches a snapshot, and writes it meanwhile. Where that was not done, or failed, it is left to be written from the
/// store, which says what is wrong.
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
        // Whoever waits for it may have gone; then it is cancelled.
        let _ = sender.send(tokio::task::spawn_blocking(write));
    };
    let fetched = state.cluster.gather_and_read(snapshot, watch.clone(), opened).await;
    watch.writing.store(true, Ordering::Release);
    // It ends soon where not all has come. Nobody else may write there before.
    let written = match receiver.await {
        Ok(writing) => writing.await.ok(),
        Err(_) => None,
    };
    (fetched, written.and_then(Result::ok))
}

pub(super) fn failed(error: &GatherError) -> Failure {
    let exit_code = match error.kind() {
        ErrorKind::NotFound => 10,
        ErrorKind::Unreachable => 12,
        ErrorKind::Corrupt => 13,
        ErrorKind::Cancelled => 130,
        _ => 1,
    };
    Failure::new(exit_code, error_chain(error)).with_hint("`snapctl status` shows which nodes can be reached")
}

/// A snapshot that may be gathered.
struct Candidate {
    id: SnapshotId,
    seq: Option<u64>,
}

/// What a text names: for `SERVICE@latest` what this node has of the service and its servers have kept by the cluster,
/// the newest first; else a snapshot of the own store, or a full id that other nodes may know.
async fn candidates(state: &AdminState, selector: &str) -> Result<Vec<Candidate>, Failure> {
    if let Some(service) = selector.strip_suffix("@latest").and_then(|name| ServiceName::new(name).ok()) {
        return newest_first(state, &service).await;
    }
    // Not by what is whole here: this node may hold fragments of what lies between.
    if let Some(candidates) = nth_newest(state, selector).await {
        return Ok(candidates);
    }
    let (store, asked) = (state.store.clone(), selector.to_owned());
    let id = match blocking(move || operations::resolve(&store, &asked)).await {
        Ok(id) => id,
        Err(failure) => elsewhere(state, selector, failure).await?,
    };
    Ok(vec![Candidate { id, seq: None }])
}

/// The snapshot that an id names which this store can't find for this reason: one that the cluster keeps, or what a
/// rebase has made of it.
async fn elsewhere(state: &AdminState, selector: &str, failure: Failure) -> Result<SnapshotId, Failure> {
    let listed = if failure.exit_code == 10 { begins_with(state, selector).await? } else { None };
    if let Some(id) = listed {
        return Ok(id);
    }
    let asked: SnapshotId = selector.parse().map_err(|_| failure)?;
    until_peers_answer(state).await;
    Ok(state.cluster.renamed(asked).await.unwrap_or(asked))
}

/// The snapshot whose id begins like this, of those that the cluster keeps and that are not whole here.
async fn begins_with(state: &AdminState, beginning: &str) -> Result<Option<SnapshotId>, Failure> {
    let mut found = BTreeSet::new();
    for newest in state.cluster.keeping().await.into_iter().flat_map(|keeping| keeping.newest) {
        let lines = state.cluster.lines(&newest.level.service).await;
        let ids = lines.into_iter().flat_map(|line| line.snapshots).map(|(id, _)| id);
        found.extend(ids.filter(|id| id.to_string().starts_with(beginning)));
    }
    if found.len() > 1 {
        let what = format!("{beginning} is the beginning of {} snapshots' ids", found.len());
        return Err(Failure::new(2, what).with_hint("give more of its digits"));
    }
    Ok(found.pop_first())
}

/// What `SERVICE@-1` and so on name among what this node and the others have: the forms in which a rebase has left that
/// snapshot.
async fn nth_newest(state: &AdminState, selector: &str) -> Option<Vec<Candidate>> {
    let (service, back) = selector.split_once("@-")?;
    let (service, back) = (ServiceName::new(service).ok()?, back.parse::<usize>().ok()?);
    let sorted = sorted(state, &service).await.ok()?;
    let all: BTreeSet<Held> = sorted.iter().map(|(_, held)| *held).collect();
    let wanted = all.into_iter().rev().nth(back)?;
    let forms = sorted.into_iter().rev().filter(|(_, held)| *held == wanted);
    Some(forms.map(|(id, held)| Candidate { id, seq: Some(held.seq) }).collect())
}

async fn newest_first(state: &AdminState, service: &ServiceName) -> Result<Vec<Candidate>, Failure> {
    let newest = sorted(state, service).await?.into_iter().rev().take(limits::GATHER_CANDIDATES_MAX);
    Ok(newest.map(|(id, held)| Candidate { id, seq: Some(held.seq) }).collect())
}

/// All that is known of a service, the oldest first.
async fn sorted(state: &AdminState, service: &ServiceName) -> Result<Vec<(SnapshotId, Held)>, Failure> {
    let (store, named) = (state.store.clone(), service.clone());
    let own = blocking(move || Ok(store.snapshots_known(&named))).await?;
    let held = |info: &SnapshotInfo| Held { term: info.term, seq: info.seq };
    let mut known: BTreeMap<SnapshotId, Held> =
        own.into_iter().map(|(info, _)| (info.id, held(&info))).collect();
    until_peers_answer(state).await;
    known.extend(state.cluster.known_snapshots(service).await);
    let mut sorted: Vec<_> = known.into_iter().collect();
    // A greater term wins.
    sorted.sort_by_key(|(id, held)| (*held, *id));
    Ok(sorted)
}
