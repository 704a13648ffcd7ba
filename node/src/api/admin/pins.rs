//! The routes that set, list and remove pins. For a service, they wait briefly for the other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use sustain_failover::pins::{Pin, PinReport};
use sustain_proto::NodeId;
use sustain_store::NamedPin;
use tokio::time::{Instant, sleep, timeout};

use super::current::{Current, Place, wait_for_disk};
use super::lifecycle::control;
use super::state::AdminState;
use super::types::Warned;
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;
use crate::limits::{PINS_POLL, PINS_TIMEOUT, SHARED_PINS_MAX};
use crate::ops::upkeep::{self, PinCall, UnpinCall};
use crate::service::{PinAnswer, ServiceHandle};

/// A pin that was set.
#[derive(Debug, Serialize)]
pub struct Pinned {
    /// The pin in this node's store.
    #[serde(flatten)]
    pub pin: NamedPin,
    /// The names of the nodes that have the snapshot and have pinned it.
    pub held_by: Vec<String>,
    /// False if the latest snapshot was asked for, and this one may lack recent writes. A warning says why.
    pub current: bool,
}

pub(super) async fn pin(state: Arc<AdminState>, call: PinCall) -> Result<Warned<Pinned>, Failure> {
    let mut current = Current::Newest;
    if let Some(service) = call.snapshot.strip_suffix("@latest").and_then(|name| name.parse().ok()) {
        current = wait_for_disk(&state, &service, Place::ThisNode).await;
    }
    if let Some(pin) = awaited(&state).await.iter().find(|pin| Some(&pin.name) == call.name.as_ref()) {
        return Err(Failure::new(
            exit::USAGE,
            format!("pin {} already exists for another snapshot", pin.name),
        )
        .with_hint("choose another name with --name, or unpin that one"));
    }
    let store = state.store.clone();
    let pin = blocking(move || upkeep::pin(&store, &call)).await?;
    let mut warnings = Vec::from_iter(current.shortfall(&pin.service, pin.seq));
    let current = warnings.is_empty();
    let mut held_by = vec![state.config.name.clone()];
    if state.definitions.get(&pin.service).is_some() || state.handle_of(&pin.service).is_ok() {
        match share(&state, &pin).await {
            Ok((shared, answers)) => {
                for status in state.cluster.peers() {
                    let name = status.peer.name;
                    match answers.get(&status.peer.id) {
                        Some(PinAnswer::Report(theirs)) if theirs.holds(&shared) => held_by.push(name),
                        answer => warnings.extend(describe_lack(answer).map(|why| format!("{name} {why}"))),
                    }
                }
            }
            Err(why) => warnings.push(format!("the pin is not shared: {why}")),
        }
    }
    held_by.sort();
    warnings.sort();
    Ok(Warned { result: Pinned { pin, held_by, current }, warnings })
}

/// Says why a peer does not hold a pin, unless the peer is not meant to.
const fn describe_lack(answer: Option<&PinAnswer>) -> Option<&'static str> {
    match answer {
        Some(PinAnswer::NoService) => None,
        Some(PinAnswer::Report(_)) => Some("knows of the pin, but does not hold the snapshot yet"),
        None => Some("does not answer, and follows when it returns"),
    }
}

/// Tells the peers of a pin in this node's store, and waits a limited time until they hold it.
async fn share(state: &AdminState, pin: &NamedPin) -> Result<(Pin, BTreeMap<NodeId, PinAnswer>), String> {
    let handle = state.handle_of(&pin.service).map_err(|failure| failure.error)?;
    let report = report_of(&handle).await.ok_or("this node cannot read its pins now, and keeps trying")?;
    let found = report.table.set_pins().find(|(it, _)| it.name == pin.name && it.snapshot.seq == pin.seq);
    let Some((shared, _)) = found else {
        return Err(format!(
            "its snapshot is incomplete, or {} has {SHARED_PINS_MAX} pins already",
            pin.service
        ));
    };
    let control = control(state, &handle);
    let deadline = Instant::now() + PINS_TIMEOUT;
    let mut peers = control.reachable_peers();
    let mut answers = BTreeMap::new();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        answers.extend(control.exchange_pins(&report, peers.clone(), left).await);
        peers.retain(
            |peer| matches!(answers.get(peer), Some(PinAnswer::Report(theirs)) if !theirs.holds(shared)),
        );
        if peers.is_empty() || Instant::now() + PINS_POLL >= deadline {
            return Ok((shared.clone(), answers));
        }
        sleep(PINS_POLL).await;
    }
}

pub(super) async fn unpin(state: Arc<AdminState>, call: UnpinCall) -> Result<(), Failure> {
    let before = reports(&state).await;
    let store = state.store.clone();
    let name = call.name.clone();
    let mut outcome = blocking(move || upkeep::unpin(&store, &call)).await;
    for (handle, report) in before {
        let mut table = report.table.clone();
        // A pin whose snapshot has not arrived is only in the table.
        if outcome.as_ref().is_err_and(|failure| failure.exit_code == exit::NOT_FOUND) {
            let named = report.table.set_pins().filter(|(pin, _)| pin.name == name);
            if let Some((pin, _)) = named.last() {
                table.release(pin);
                outcome = Ok(());
            }
        }
        let Ok(Some(after)) = timeout(PINS_TIMEOUT, handle.merge_pins(table)).await else { continue };
        if after.table != report.table {
            let control = control(&state, &handle);
            control.exchange_pins(&after, control.reachable_peers(), PINS_TIMEOUT).await;
        }
    }
    outcome
}

pub(super) async fn pins(state: Arc<AdminState>) -> Result<Vec<NamedPin>, Failure> {
    let awaited = awaited(&state).await;
    let store = state.store.clone();
    let mut pins = blocking(move || upkeep::pins(&store)).await?;
    for pin in awaited {
        if !pins.iter().any(|it| it.name == pin.name && it.service == pin.service) {
            pins.push(pin);
        }
    }
    pins.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(pins)
}

/// The shared pins whose snapshots this node does not hold.
async fn awaited(state: &AdminState) -> Vec<NamedPin> {
    let mut awaited = Vec::new();
    for (handle, report) in reports(state).await {
        for (pin, pinned_as) in report.table.set_pins().filter(|(pin, _)| !report.holds(pin)) {
            let Some(pinned_as) = pinned_as else { continue };
            let name = pin.name.clone();
            let service = handle.name().clone();
            awaited.push(NamedPin { name, service, seq: pin.snapshot.seq, snapshot: None, pinned_as });
        }
    }
    awaited
}

/// The current pins of each service.
async fn reports(state: &AdminState) -> Vec<(ServiceHandle, PinReport)> {
    let mut reports = Vec::new();
    for entry in state.table.entries() {
        if let Some(report) = report_of(&entry.handle).await {
            reports.push((entry.handle, report));
        }
    }
    reports
}

async fn report_of(handle: &ServiceHandle) -> Option<PinReport> {
    timeout(PINS_TIMEOUT, handle.check_pins()).await.ok()?
}
