//! The routes that stop, start, restart, roll back and take over a service. All need the service's key.
//!
//! A command continues on the primary if its caller disconnects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_failover::operation::{Goal, Shutdown};
use sustain_gossip::is_witness;
use sustain_proto::wire::PowerState;
use sustain_proto::{Held, ServiceName};
use tokio::time::{Instant, sleep};

use super::dispatch::Handlers;
use super::move_service::begin_move;
use super::report::ServiceReport;
use super::routes;
use super::state::AdminState;
use super::types::ServiceCall;
use crate::clock::millis;
use crate::config::ResolvedService;
use crate::config::drivers::machine_of;
use crate::failure::Failure;
use crate::ops::snapshot_name::SnapshotName;
pub use crate::service::requests::{Chosen, Outcome};
use crate::service::requests::{Order, Progress, Request, Response, Selector};
use crate::service::{ControlClient, SendError, ServiceHandle, Topic, hardware_of};
use crate::{exit, limits};

/// How long the primary may take to answer one request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it may take to check hardware, which starts QEMU.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Between two requests for a command's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a command waits for a primary that can begin it.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a command that has begun waits for the successor of a lost primary.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(120);

/// The primaries on which a command is tried. If more fail, the command is probably the cause.
const PRIMARIES_MAX: usize = 3;

/// A change of a service's power state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PowerAction {
    /// Power it off.
    Stop,
    /// Power it on.
    Start,
    /// Power it off, if it runs, and on.
    Restart,
    /// Restart it unless it is stopped.
    RestartIfRunning,
}

/// A request to stop, start or restart a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PowerCall {
    /// The service.
    pub service: ServiceName,
    /// The change.
    pub action: PowerAction,
    /// Cut the power instead of asking the guest to shut down.
    #[serde(default)]
    pub force: bool,
    /// How long the guest has to shut down. Defaults to [`limits::SHUTDOWN_TIMEOUT`].
    #[serde(default)]
    pub timeout_ms: Option<u64>,
}

impl PowerCall {
    /// A request with a clean shutdown and the default timeout.
    #[must_use]
    pub const fn new(service: ServiceName, action: PowerAction) -> Self {
        Self { service, action, force: false, timeout_ms: None }
    }
}

/// A request to find the snapshot for a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChooseCall {
    /// The service.
    pub service: ServiceName,
    /// The name of a pin, a snapshot's id or a prefix of it, or `SERVICE@...`.
    pub to: String,
    /// Unless `to` is a pin, choose the newest snapshot of the running branch up to this time, in milliseconds since
    /// 1970.
    #[serde(default)]
    pub time_ms: Option<u64>,
}

impl ChooseCall {
    /// A request with these values.
    #[must_use]
    pub const fn new(service: ServiceName, to: String, time_ms: Option<u64>) -> Self {
        Self { service, to, time_ms }
    }
}

/// A request to return a service to a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RollbackCall {
    /// The service.
    pub service: ServiceName,
    /// The snapshot's [`Chosen::position`].
    pub to: Held,
    /// Proceed without a majority, and without other nodes that pin the current state.
    #[serde(default)]
    pub force: bool,
    /// Boot the snapshot's disk if its memory cannot be restored, even if the service's settings do not allow that.
    #[serde(default)]
    pub cold_boot: bool,
}

impl RollbackCall {
    /// A request without overrides.
    #[must_use]
    pub const fn new(service: ServiceName, to: Held) -> Self {
        Self { service, to, force: false, cold_boot: false }
    }
}

/// A request to make this node the primary of a service that has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeOverCall {
    /// The service.
    pub service: ServiceName,
    /// Boot from the newest snapshot's disk. If there is a primary, its VM is power-cycled instead.
    #[serde(default)]
    pub cold_boot: bool,
    /// Continue a synchronous service although voters were removed or wiped, or its log cannot be replayed.
    /// Acknowledged writes may be lost. A primary that waits for such voters accepts this too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
}

impl TakeOverCall {
    /// A request with these values.
    #[must_use]
    pub const fn new(service: ServiceName, cold_boot: bool) -> Self {
        Self { service, cold_boot, accept_data_loss: false }
    }
}

pub(super) fn register(handlers: &mut Handlers) {
    handlers.post(routes::POWER, power);
    handlers.query(routes::POWER_STATE, power_state);
    handlers.post(routes::CHOOSE_ROLLBACK, choose);
    handlers.post(routes::ROLLBACK, roll_back);
    handlers.post(routes::TAKE_OVER, take_over);
}

/// This node's end of a service's control path.
pub(super) fn control<'a>(state: &'a AdminState, handle: &'a ServiceHandle) -> ControlClient<'a> {
    ControlClient { handle, cluster: &state.cluster, store: &state.store }
}

/// Finds a service whose key this node has.
pub(super) fn handle_with_key(state: &AdminState, service: &ServiceName) -> Result<ServiceHandle, Failure> {
    let handle = state.handle_of(service)?;
    control(state, &handle).key()?;
    Ok(handle)
}

pub(super) async fn send(control: ControlClient<'_>, request: &Request) -> Result<Response, SendError> {
    let invalid = |error: serde_json::Error| {
        SendError::Refused(Failure::new(exit::FAILURE, format!("invalid control message: {error}")))
    };
    let timeout = if matches!(request, Request::Check(_)) { CHECK_TIMEOUT } else { ANSWER_TIMEOUT };
    let reply =
        control.send(Topic::Lifecycle, &serde_json::to_vec(request).map_err(invalid)?, timeout).await?;
    serde_json::from_slice(&reply).map_err(invalid)
}

/// Has the primary carry out a command, and repeats it on the successor of a primary that is lost meanwhile.
pub(super) async fn run(
    control: ControlClient<'_>,
    goal: Goal,
    if_running: bool,
) -> Result<Outcome, Failure> {
    run_as(control, goal, if_running, Request::Run).await
}

/// Like [`run`], with the request that `wrap` makes of the order.
pub(super) async fn run_as(
    control: ControlClient<'_>,
    goal: Goal,
    if_running: bool,
    wrap: impl Fn(Order) -> Request,
) -> Result<Outcome, Failure> {
    let (handle, service) = (control.handle, control.handle.name());
    let boots = matches!(goal, Goal::Start | Goal::Restart(_));
    let mut order = Order { id: rand::random(), goal, if_running, hardware: None };
    let (mut deadline, mut primaries) = (Instant::now() + BEGIN_TIMEOUT, BTreeSet::new());
    loop {
        if boots {
            order.hardware = handle.status().await.and_then(|status| status.next_hardware);
        }
        let failure = match send(control, &wrap(order.clone())).await {
            Ok(response) => match response? {
                Progress::Done(outcome) => {
                    return Ok(Outcome { changed: outcome.changed || !primaries.is_empty(), ..outcome });
                }
                Progress::Busy(why) => Failure::new(exit::BUSY, format!("{service} is busy: {why}")),
                _ => {
                    primaries.extend((*handle.leader().borrow()).map(|term| term.run()));
                    // The service may be off now because of this very command.
                    (order.if_running, deadline) = (false, Instant::now() + FAILOVER_TIMEOUT);
                    Failure::new(
                        exit::FAILURE,
                        format!("{service} has failed over {PRIMARIES_MAX} times during the command"),
                    )
                }
            },
            Err(SendError::Refused(failure)) => return Err(failure),
            Err(error) => error.into_failure(service),
        };
        let awaits_operator = handle.status().await.is_some_and(|status| status.awaits_operator);
        if Instant::now() >= deadline || primaries.len() > PRIMARIES_MAX || awaits_operator {
            return Err(failure.with_hint(if primaries.is_empty() {
                "`snapctl status` shows the reason"
            } else {
                "the command may have taken effect; `snapctl status` shows the service's state"
            }));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn power_state(state: Arc<AdminState>, call: ServiceCall) -> Result<Option<PowerState>, Failure> {
    let handle = handle_with_key(&state, &call.service)?;
    Ok(handle.status().await.and_then(|status| status.power))
}

async fn power(state: Arc<AdminState>, call: PowerCall) -> Result<Outcome, Failure> {
    let handle = handle_with_key(&state, &call.service)?;
    let timeout_ms = call.timeout_ms.unwrap_or(millis(limits::SHUTDOWN_TIMEOUT));
    let shutdown = if call.force { Shutdown::Force } else { Shutdown::Clean { timeout_ms } };
    let goal = match call.action {
        PowerAction::Stop => Goal::Stop(shutdown),
        PowerAction::Start => Goal::Start,
        PowerAction::Restart | PowerAction::RestartIfRunning => Goal::Restart(shutdown),
    };
    run(control(&state, &handle), goal, call.action == PowerAction::RestartIfRunning).await
}

/// Refuses settings whose hardware the primary could not boot. A service without a primary passes.
pub(super) async fn check_hardware(
    state: &AdminState,
    handle: &ServiceHandle,
    settings: &ResolvedService,
) -> Result<(), Failure> {
    match send(control(state, handle), &Request::Check(hardware_of(&machine_of(settings)))).await {
        Ok(response) => response.map(drop),
        Err(SendError::NoPrimary) => Ok(()),
        Err(error) => Err(error.into_failure(handle.name())),
    }
}

fn chosen(response: Response) -> Result<Chosen, Failure> {
    match response? {
        Progress::Chosen(chosen) => Ok(chosen),
        _ => Err(Failure::new(exit::BUSY, "the node is stopping")),
    }
}

/// Looks in the primary's store and in this node's. Each may have pins and snapshots that the other lacks.
async fn choose(state: Arc<AdminState>, call: ChooseCall) -> Result<Chosen, Failure> {
    let ChooseCall { service, to, time_ms } = call;
    let handle = handle_with_key(&state, &service)?;
    let name = SnapshotName::parse(&state.store, &to, Some(&service));
    let is_own_pin = matches!(name, Ok(SnapshotName::Pinned(_)));
    let request = Request::Choose(Selector { text: to, time_ms });
    let theirs =
        send(control(&state, &handle), &request).await.map_err(|error| error.into_failure(&service))?;
    match (chosen(theirs), chosen(handle.operate(request).await)) {
        (_, own) if is_own_pin => own,
        (Ok(theirs), Ok(own)) if time_ms.is_some() && own.position.seq > theirs.position.seq => Ok(own),
        (Err(failure), Ok(own)) if failure.exit_code == exit::NOT_FOUND => Ok(own),
        (theirs, _) => theirs,
    }
}

async fn roll_back(state: Arc<AdminState>, call: RollbackCall) -> Result<Outcome, Failure> {
    let RollbackCall { service, to, force, cold_boot } = call;
    let handle = handle_with_key(&state, &service)?;
    let (control, goal) = (control(&state, &handle), Goal::RollBack { to, force, cold_boot });
    let outcome = run(control, goal, false).await;
    let stored = state.store.snapshots_known(&service);
    let is_here =
        stored.iter().any(|(info, is_whole)| *is_whole && (info.term, info.seq) == (to.term, to.seq));
    if !is_here || !outcome.as_ref().is_err_and(|failure| failure.exit_code == exit::NOT_FOUND) {
        return outcome;
    }
    move_here(&state, &handle).await.map_err(|why| {
        Failure::new(
            exit::BUSY,
            format!("only this node has snapshot {}, but {service} cannot move here: {why}", to.seq),
        )
    })?;
    run(control, goal, false).await
}

/// Hands the service over to this node, without loss.
async fn move_here(state: &AdminState, handle: &ServiceHandle) -> Result<(), String> {
    let (own, mut leader) = (state.cluster.node_id(), handle.leader());
    let Some(primary) = (*leader.borrow()).map(|term| term.node).filter(|node| *node != own) else {
        return Ok(());
    };
    begin_move(state, handle, primary, own).await?;
    let arrived = leader.wait_for(|term| term.is_some_and(|term| term.node == own));
    tokio::time::timeout(FAILOVER_TIMEOUT, arrived)
        .await
        .map(drop)
        .map_err(|_| "the handover timed out".to_owned())
}

/// Whether the service had packs in quarantine that have left it. A failed restore puts them there for a moment.
async fn await_reinstatement(state: &AdminState, service: &ServiceName) -> bool {
    let is_damaged = || state.store.bad_packs().iter().any(|pack| pack.services.contains(service));
    if !is_damaged() {
        return false;
    }
    let reinstated = async {
        while is_damaged() {
            sleep(limits::SCRUB_MEND_LOOK / 20).await;
        }
    };
    tokio::time::timeout(3 * limits::SCRUB_MEND_LOOK, reinstated).await.is_ok()
}

async fn take_over(state: Arc<AdminState>, call: TakeOverCall) -> Result<Outcome, Failure> {
    let TakeOverCall { service, cold_boot, accept_data_loss } = call;
    let handle = handle_with_key(&state, &service)?;
    if accept_data_loss && ServiceReport::of(&handle).await.is_some_and(|report| !report.has_log()) {
        let what = format!("--accept-data-loss is for synchronous services, and {service} is asynchronous");
        return Err(Failure::new(exit::USAGE, what).with_hint("run the command without it"));
    }
    let control = control(&state, &handle);
    let mut outcome = handle.take_over(cold_boot, accept_data_loss).await;
    if outcome.is_err() && await_reinstatement(&state, &service).await {
        outcome = handle.take_over(cold_boot, accept_data_loss).await;
    }
    let has_taken_over = outcome.map_err(|why| {
        Failure::new(exit::FAILURE, format!("cannot take over {service}: {why}"))
            .with_hint("`snapctl status` shows each node's state")
    })?;
    if cold_boot && !has_taken_over {
        return run(control, Goal::Restart(Shutdown::Force), false).await;
    }
    let status =
        handle.status().await.ok_or_else(|| Failure::new(exit::UNREACHABLE, "the node is stopping"))?;
    let storing_peers = state.cluster.peers().iter().filter(|it| !is_witness(&it.peer.domain)).count();
    Ok(Outcome {
        running: status.power != Some(PowerState::Stopped),
        changed: has_taken_over,
        durable: status.durable_seq.is_some() && status.durable_seq == status.running_seq && !has_taken_over,
        enough_members: status.tolerance.is_some_and(|tolerance| storing_peers > tolerance as usize),
        pinned: None,
        cold_boot,
        undone: None,
    })
}
