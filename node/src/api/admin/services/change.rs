//! Changes, deletes and undeletes a created service.

use std::sync::Arc;
use std::time::Duration;

use sustain_proto::ServiceName;
use sustain_vmdriver::Accel;
use tokio::time::{Instant, sleep};

use super::preflight;
use super::types::{Changed, DeleteCall, Editable, SetCall};
use crate::api::admin::capacity;
use crate::api::admin::current::{Place, wait_for_current};
use crate::api::admin::fallback::Fallback;
use crate::api::admin::forecast::Forecast;
use crate::api::admin::lifecycle::check_hardware;
use crate::api::admin::report::ServiceReport;
use crate::api::admin::state::AdminState;
use crate::api::admin::types::ServiceCall;
use crate::config::{Consent, DurabilityMode, ServiceSpec};
use crate::definitions::{self, Definition, MemberState, Quorum, Written};
use crate::exit;
use crate::failure::Failure;

/// The time between two looks at the progress of a change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a request waits for this node to apply a definition.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a switch to asynchronous mode waits for a primary, which a node that has just started does not know yet.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(5);

impl Changed {
    pub(super) fn of(state: &AdminState, service: ServiceName, written: Written) -> Self {
        let Written { definition, members, .. } = written;
        let spec = definition.as_ref().and_then(|definition| ServiceSpec::parse(&definition.settings).ok());
        let settings = spec.map(|spec| spec.shown_on(&state.current_config()));
        let problems = state.node_problems().into_iter().filter(|(name, _)| *name == service);
        let warnings = problems.map(|(_, what)| what).collect();
        Self { service, definition, settings, members, warnings }
    }
}

/// Warns if a service with these settings could not run, or could not survive a failure.
pub(super) async fn forecast(state: Arc<AdminState>, spec: ServiceSpec) -> Result<Vec<String>, Failure> {
    Ok(dangers(&state, &spec).await)
}

async fn dangers(state: &AdminState, spec: &ServiceSpec) -> Vec<String> {
    let mut all = Vec::from_iter(Forecast::warning_for(state, &spec.resolve()).await);
    all.extend(capacity::warning_for(state, &preflight::local(state, spec)).await);
    all
}

/// Waits for a limited time until this node runs the service with this definition or a later one.
pub(super) async fn applied(state: &AdminState, definition: &Definition) {
    let is_applied = || {
        let applied = state.table.get(&definition.name).and_then(|entry| entry.applied);
        applied.is_some_and(|applied| applied.id != definition.id || applied.version >= definition.version)
    };
    wait_until(state, is_applied).await;
}

async fn wait_until(state: &AdminState, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    while !condition() && Instant::now() < deadline && !state.cancel.is_cancelled() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Finds a definition that this node may change, or explains what to do instead.
fn editable(state: &AdminState, name: &ServiceName) -> Result<Editable, Failure> {
    let Some(definition) = state.definitions.get(name) else {
        if state.config.services.iter().any(|service| service.name == *name) {
            let hint = format!(
                "edit its [[services]] table on every node, or run `snapctl service rm {name}` there to remove it; \
                 then restart the nodes"
            );
            let what = format!("{name} is defined in the nodes' configuration files, not in the cluster");
            return Err(Failure::new(exit::USAGE, what).with_hint(hint));
        }
        return Err(state.not_running(name));
    };
    if !definition.has_key {
        return Err(state.not_running(name));
    }
    let spec = ServiceSpec::parse(&definition.settings).map_err(|why| {
        Failure::new(exit::FAILURE, format!("this version cannot read the definition of {name}: {why}"))
            .with_hint("upgrade this node, or run the command on one that is upgraded")
    })?;
    Ok(Editable { definition, spec })
}

pub(super) async fn definition(state: Arc<AdminState>, call: ServiceCall) -> Result<Editable, Failure> {
    state.definitions.refresh().await;
    editable(&state, &call.service)
}

/// Answers the documented routes that ask whether all members support a setting. Every member that can connect does.
pub(super) async fn check_members(_: Arc<AdminState>, _: ServiceCall) -> Result<(), Failure> {
    Ok(())
}

pub(super) async fn set(state: Arc<AdminState>, call: SetCall) -> Result<Changed, Failure> {
    let SetCall { target, spec, force, dry_run, accept_data_loss } = call;
    let name = target.name.clone();
    let Editable { definition, spec: old } = editable(&state, &name)?;
    if definition.state != definitions::State::Active {
        return Err(state.not_running(&name));
    }
    let refused = |what| Failure::new(exit::USAGE, format!("cannot change {name}: {what}"));
    spec.check_change(&old).map_err(refused)?;
    let (text, settings) = (spec.to_text().map_err(refused)?, preflight::local(&state, &spec));
    preflight::consent(&state, &settings, Some(&old))?;
    preflight::readable(&state, &spec)?;
    preflight::ports(&state, &settings)?;
    // A service from an earlier release may hide its clients already.
    if old.settings().address_refusal().is_none()
        && let Some(why) = spec.settings().address_refusal()
    {
        return Err(refused(why.to_owned()));
    }
    let former = old.resolve().durability;
    // A member that misses a switch to a stronger mode could take over with the weaker one.
    if settings.durability.has_log() && settings.durability != former && !former.logs_memory() && !force {
        preflight::all_members_reachable(&state, &name).await?;
    }
    if !settings.durability.has_log() && old.resolve().durability.has_log() {
        applied(&state, &definition).await;
        check_end_of_log(&state, &name, accept_data_loss).await?;
    }
    if !spec.hardware_changes(&old).is_empty() {
        check_hardware(&state, &state.handle_of(&name)?, &settings).await?;
    }
    let mut warnings = dangers(&state, &spec).await;
    warnings.extend(new_demands(&spec, &old));
    if dry_run {
        let members = Vec::new();
        let (definition, settings) = (Some(definition), Some(spec.shown_on(&state.current_config())));
        return Ok(Changed { service: name, definition, settings, members, warnings });
    }
    let quorum = match (spec.resolve().needs_majority(&old.resolve()), force) {
        (false, _) => Quorum::Any,
        (true, false) => Quorum::Majority,
        (true, true) => Quorum::Override,
    };
    let written = state.definitions.update(&target, text, quorum).await?;
    if let Some(definition) = &written.definition {
        applied(&state, definition).await;
    }
    let mut changed = Changed::of(&state, name, written);
    changed.warnings.extend(warnings);
    Ok(changed)
}

/// Waits for a limited time until a service has a primary, and returns its report.
async fn report_with_primary(state: &AdminState, name: &ServiceName) -> Option<ServiceReport> {
    let handle = state.table.handle(name)?;
    let deadline = Instant::now() + PRIMARY_TIMEOUT;
    while Instant::now() < deadline {
        let report = ServiceReport::of(&handle).await?;
        if report.status.power.is_some() {
            return Some(report);
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// Refuses a switch to asynchronous mode unless a primary is known to have all acknowledged writes. Only the log keeps
/// a primary that was replaced from serving its old state.
async fn check_end_of_log(state: &AdminState, name: &ServiceName, accepts_loss: bool) -> Result<(), Failure> {
    let refused = |why: &str| Failure::new(exit::BUSY, format!("cannot make {name} asynchronous: {why}"));
    let Some(report) = report_with_primary(state, name).await else {
        if accepts_loss {
            return Ok(());
        }
        let fallback = Fallback::of(state, name);
        let why =
            format!("it has no primary here, and one that is cut off would then serve old data; {fallback}");
        return Err(refused(&why).with_hint(
            "`snapctl status` shows what it waits for; `--force --accept-data-loss` changes the setting, but starts \
             no takeover",
        ));
    };
    // The members are asked now, because a primary that was frozen still takes them to be reachable.
    let members = state.definitions.members(name).await;
    let reachable = members.iter().filter(|member| member.state != MemberState::Unreachable);
    let present: Vec<&String> = reachable.map(|member| &member.name).collect();
    let voters = report.status.log.map(|log| log.voters).unwrap_or_default();
    let present_voters = voters.iter().filter(|voter| present.contains(&&voter.name)).count();
    // A takeover needs more than half of both the members and the voters.
    if accepts_loss || (2 * present.len() >= members.len() && 2 * present_voters >= voters.len()) {
        return Ok(());
    }
    let fallback = Fallback::of(state, name);
    let why =
        format!("the missing nodes are a majority, and may have continued it with newer data; {fallback}");
    Err(refused(&why).with_hint(
        "start them or restore the network; `--force --accept-data-loss` continues from this primary's state",
    ))
}

/// Warns of changes after which other nodes may be unable to take over.
fn new_demands(spec: &ServiceSpec, old: &ServiceSpec) -> impl Iterator<Item = String> {
    let consent = Consent::missing(&spec.service, &Consent::needed_by(&old.service));
    let consent = consent.map(|missing| format!("lacks {missing} in the `allow` list of its configuration"));
    let uses_kvm = |spec: &ServiceSpec| spec.service.vm.as_ref().is_some_and(|vm| vm.accel == Accel::Kvm);
    let kvm = (uses_kvm(spec) && !uses_kvm(old)).then(|| "lacks KVM".to_owned());
    let name = spec.service.name.clone();
    let warning = move |what| format!("a node that {what} can no longer run {name}; check `snapctl status`");
    consent.into_iter().chain(kvm).map(warning)
}

pub(super) async fn delete(state: Arc<AdminState>, call: DeleteCall) -> Result<Changed, Failure> {
    let name = &call.target.name;
    if state.settings_of(name).is_some_and(|service| service.durability != DurabilityMode::Sync) {
        // The primary's last snapshot may stay on that node, which may be down at the undeletion. Only synchronous mode
        // has all work in its log, so the other modes save it beforehand.
        if let Some(warning) = wait_for_current(&state, name, Place::ThisNode).await {
            tracing::warn!("{warning}");
        }
    }
    state.definitions.delete(&call.target, call.force).await?;
    let written = state.definitions.await_members(name).await;
    Ok(stopped(&state, call.target.name, written).await)
}

pub(super) async fn purge(state: Arc<AdminState>, call: DeleteCall) -> Result<Changed, Failure> {
    let written = state.definitions.purge(&call.target, call.force).await?;
    Ok(stopped(&state, call.target.name, written).await)
}

async fn stopped(state: &AdminState, name: ServiceName, written: Written) -> Changed {
    wait_until(state, || state.table.get(&name).is_none_or(|entry| entry.applied.is_none())).await;
    Changed::of(state, name, written)
}

pub(super) async fn undelete(state: Arc<AdminState>, call: DeleteCall) -> Result<Changed, Failure> {
    state.definitions.refresh().await;
    // A standby must not be elected while the former primary still saves its last state.
    let members = state.definitions.await_members(&call.target.name).await.members;
    let mut warnings = Vec::new();
    for member in members.iter().filter(|member| member.state == MemberState::Behind) {
        warnings.push(format!(
            "{} had not finished the deletion, so its last writes may be missing",
            member.name
        ));
    }
    // The registry gives its own reasons for a service that this node cannot change.
    if let Ok(Editable { spec, .. }) = editable(&state, &call.target.name) {
        check_ports_are_free(&state, &spec)?;
        preflight::mac_address(&state, &preflight::local(&state, &spec))?;
        warnings.extend(dangers(&state, &spec).await);
    }
    let written = state.definitions.undelete(&call.target, call.force).await?;
    if let Some(definition) = &written.definition {
        applied(&state, definition).await;
    }
    let mut changed = Changed::of(&state, call.target.name, written);
    changed.warnings.extend(warnings);
    Ok(changed)
}

/// Checks that no other service has taken a port of a deleted one.
fn check_ports_are_free(state: &AdminState, spec: &ServiceSpec) -> Result<(), Failure> {
    let name = &spec.service.name;
    preflight::hostnames(state, &preflight::local(state, spec))?;
    let Some((listener, holder)) = preflight::taken_port(state, &preflight::local(state, spec)) else {
        return Ok(());
    };
    let hint = if state.config.services.iter().any(|service| service.name == holder) {
        format!("first give {holder} another port in the nodes' configuration files, and restart the nodes")
    } else {
        format!(
            "first give {holder} another port with `snapctl service set {holder} --forward HOST:GUEST{}`, or run \
             `snapctl service delete {holder}`",
            listener.suffix()
        )
    };
    let what = format!("cannot undelete {name}: the service {holder} now uses its port {listener}");
    Err(Failure::new(exit::USAGE, what).with_hint(hint))
}
