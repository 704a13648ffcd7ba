//! Samples this node's services, for the status page, the health endpoints and notifications.
//!
//! HTTP requests only read the last sample, so their number does not affect the services. Everything but this file,
//! `key_concerns`, `node_concerns`, `overview`, `restore_points` and `transfers` is logic.

mod alarm;
mod board;
mod concern;
pub(crate) mod cost;
pub(crate) mod graph;
pub(crate) mod history;
mod key_concerns;
mod node_concerns;
pub(crate) mod overview;
pub(crate) mod restore_points;
mod sample;
mod service_concerns;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;
pub(crate) mod traffic;
mod transfers;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_failover::Role;
use sustain_proto::ServiceName;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(crate) use self::alarm::Alarm;
pub use self::board::Failover;
pub(crate) use self::board::{Board, Notification, Tracked};
use self::board::{Member, Now, STALE_MS};
use self::concern::Concern;
pub use self::concern::Finding;
pub(crate) use self::key_concerns::key_concerns;
pub(crate) use self::node_concerns::node_concerns;
pub(crate) use self::sample::Sample;
pub use self::transfers::Transfer;
pub(crate) use self::transfers::transfers;
pub(crate) use self::verdict::assess;
pub use self::verdict::{Safety, Verdict};
use super::admin::AdminState;
use super::notify;
use crate::api::admin::report::ServiceReport;
use crate::clock::{self, Monotonic};
use crate::definitions::State;
use crate::events::Happening;
use crate::service::ServiceHandle;

/// The time between samples: well below the duration of a failover.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a sample waits for a service's task.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between checks of the store, which read its whole catalog.
const STORE_INTERVAL: Duration = Duration::from_secs(5);

/// The last sample, and when it was taken.
#[derive(Debug, Default)]
struct Sampled {
    board: Board,
    at: Option<Instant>,
}

/// The state that the monitor shares with the APIs.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    sampled: Mutex<Sampled>,
    /// The thread that lists restore points holds this lock, so that a hung disk blocks only one thread.
    listing: Arc<tokio::sync::Mutex<()>>,
    pub(super) deliveries: notify::Deliveries,
    pub(super) address: Mutex<Option<super::address::AddressReport>>,
}

impl Monitor {
    /// Reads the last sample. Returns none if there is no recent one.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Board) -> T) -> Option<T> {
        let sampled = self.sampled.lock();
        if clock::since_ms(sampled.at?) < STALE_MS { Some(read(&sampled.board)) } else { None }
    }
}

/// Samples and notifies until cancelled.
pub(crate) async fn run(state: Arc<AdminState>, cancel: CancellationToken) {
    let (queue, delivery) = notify::start(state.clone());
    let work = async {
        tokio::join!(
            watch_services(&state, queue),
            watch_node(&state),
            key_concerns::record(&state),
            delivery
        )
    };
    cancel.run_until_cancelled(Box::pin(work)).await;
}

/// Asks all services at once, so that one that hangs does not hide the others.
pub(crate) async fn sample(state: &AdminState) -> BTreeMap<ServiceName, Option<Sample>> {
    let asked: JoinSet<_> = (state.services().into_iter())
        .map(|service| {
            let has_log = state.settings_of(service.name()).is_some_and(|it| it.durability.has_log());
            async move {
                (
                    service.name().clone(),
                    timeout(SAMPLE_TIMEOUT, sample_of(&service, has_log)).await.ok().flatten(),
                )
            }
        })
        .collect();
    let mut samples: BTreeMap<_, _> = asked.join_all().await.into_iter().collect();
    for (service, sample) in &mut samples {
        if let Some(sample) = sample {
            sample.is_async_unasked = state.settings_of(service).is_some_and(|it| it.is_async_unasked);
            let losses = state.scrub.lost.lock();
            sample.lost =
                losses.iter().find(|lost| lost.service == *service && !lost.pins.is_empty()).cloned();
        }
    }
    for (service, what) in state.node_problems() {
        if let Some(Some(Sample { service_health, .. })) = samples.get_mut(&service) {
            service_health.unapplied.push(what);
        }
    }
    samples
}

async fn sample_of(service: &ServiceHandle, has_log: bool) -> Option<Sample> {
    let service_health = service.service_health().await?;
    if !has_log {
        return Some(service_health.into());
    }
    let report = ServiceReport::of(service).await?;
    let sample =
        Sample::synchronous(service_health, report.status.role == Role::Server, report.status.log.as_ref());
    Some(Sample { is_disk_only: report.status.disk_only, ..sample })
}

async fn watch_services(state: &AdminState, queue: notify::Queue) {
    let (clock, mut last_event, mut last_notice) = (Monotonic::start(), 0, 0);
    let mut ticks = clock::shared_ticks(SAMPLE_INTERVAL);
    loop {
        ticks.tick().await;
        let (samples, events) = (sample(state).await, state.events.after(last_event));
        let now = Now { monotonic_ms: clock.now_ms(), wall_ms: clock::wall_ms() };
        let members = members(state);
        let Sampled { board, at } = &mut *state.monitor.sampled.lock();
        for event in events {
            last_event = event.number;
            board.timeline.add_event(event.time_ms, &event.what);
            if let Happening::Snapshot { service, bytes_new, .. } = &event.what {
                board.add_snapshot(service, *bytes_new);
            }
        }
        for notice in state.events.notices_after(last_notice) {
            last_notice = notice.number;
            if let Some(due) = board.add_notice(now, state.cluster.node_id(), &notice) {
                queue.push(due);
            }
        }
        board.update(now, state.cluster.node_id(), samples).into_iter().for_each(|due| queue.push(due));
        if let Some(due) = board.update_members(now, &state.config.name, &members) {
            queue.push(due);
        }
        board.measure_costs(now, state.cluster.sent_bytes());
        for due in board.update_archives(now, state.cluster.node_id(), &state.archiver.stale()) {
            queue.push(due);
        }
        *at = Some(Instant::now());
    }
}

/// Lists the other members by name.
fn members(state: &AdminState) -> Vec<Member> {
    let mut members: Vec<Member> = (state.cluster.peers().into_iter())
        .map(|status| Member {
            name: status.peer.name,
            is_reachable: status.reachable,
            is_restricted: status.granted_ports.is_some(),
        })
        .collect();
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

/// Tracks what `snapctl status --check` reports besides the services, and the restore points, for the status page.
async fn watch_node(state: &AdminState) {
    while state.config.http.is_some() {
        let (keeping, store) = (state.cluster.keeping().await.unwrap_or_default(), state.store.clone());
        let bad = tokio::task::spawn_blocking(move || store.bad_packs()).await.unwrap_or_default();
        let (services, transfers) = (state.services(), transfers(state, Some(&keeping)).await);
        let assessed: Vec<_> = services.iter().map(ServiceHandle::name).collect();
        let mut concerns = node_concerns(state, Some(&keeping), &bad, &assessed);
        concerns.extend(key_concerns(state).await.into_iter().map(Concern::from));
        let findings = concern::findings(&concerns);
        let stored = keeping.newest.into_iter().map(|newest| newest.level.service);
        let is_deleted = |name: &_| state.definitions.get(name).is_some_and(|it| it.state != State::Active);
        let stored = stored
            .filter(|name| !is_deleted(name) && services.iter().all(|service| service.name() != name))
            .collect();
        let restore_points = restore_points::list(state).await;
        let usage = state.hosting.clone().recent_usage().await;
        {
            let board = &mut state.monitor.sampled.lock().board;
            board.findings = findings;
            board.stored = stored;
            board.usage = usage;
            board.transfers = transfers;
            board.restore_points = restore_points;
        }
        tokio::time::sleep(STORE_INTERVAL).await;
    }
}
