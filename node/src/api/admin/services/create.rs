//! Creates a service: imports its files, publishes its definition, and follows its first boot. If any of that fails,
//! or the caller disconnects, the service is purged again.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::Role;
use sustain_store::Progress;
use sustain_vmdriver::Accel;
use tokio::time::{Instant, sleep};

use super::change::{POLL_INTERVAL, applied};
use super::import::{self, BodyReader};
use super::preflight;
use super::types::{Changed, CreateCall};
use crate::api::admin::common_cpu::{adapt_vendor, portable};
use crate::api::admin::state::AdminState;
use crate::api::admin::types::ServiceCall;
use crate::api::boot_files::{CreateProgress, Creation, CreationWatch};
use crate::blocking::blocking;
use crate::config::ServiceSpec;
use crate::config::tracking::tracking_warning;
use crate::definitions::{Definition, MemberState};
use crate::events::Happening;
use crate::exit;
use crate::failure::Failure;

/// How long this node may take to begin the boot, beyond `lonely-ms`.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the reachable peers may take to open the service's ports.
const PEERS_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn check(state: Arc<AdminState>, spec: ServiceSpec) -> Result<(), Failure> {
    preflight::new_service(&state, &spec).await
}

pub(super) async fn progress(
    state: Arc<AdminState>,
    call: ServiceCall,
) -> Result<Option<CreateProgress>, Failure> {
    Ok(state.boot_files.progress(&call.service))
}

/// Cancels a creation when the request's future is dropped, which happens when the caller disconnects.
struct CancelOnDrop(Arc<CreationWatch>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

pub(super) async fn create(state: Arc<AdminState>, body: axum::body::Body) -> Result<Changed, Failure> {
    let mut upload = BodyReader::new(body);
    let (call, upload) = blocking(move || Ok((import::read_call(&mut upload)?, upload))).await?;
    let name = call.spec.service.name.clone();
    let creation = state.boot_files.begin(&name).map(Arc::new).ok_or_else(|| {
        Failure::new(exit::BUSY, format!("{name} is already being created"))
            .with_hint("wait for the other command to finish")
    })?;
    let _cancel = CancelOnDrop(creation.watch.clone());
    // A task of its own, so that it can clean up after a caller that has gone.
    let task = state.tasks.clone().spawn(async move {
        let outcome = run(&state, call, upload, &creation).await;
        if outcome.is_err() && state.definitions.get(&name).is_none() {
            let _ = tokio::task::spawn_blocking(move || creation.discard()).await;
        }
        outcome
    });
    task.await.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?
}

async fn run(
    state: &AdminState,
    CreateCall { mut spec, waits_for_snapshot }: CreateCall,
    mut upload: BodyReader,
    creation: &Arc<Creation>,
) -> Result<Changed, Failure> {
    preflight::new_service(state, &spec).await?;
    let (name, shared) = (spec.service.name.clone(), creation.clone());
    spec.service.first_server.clone_from(&state.config.name);
    spec.options.public.get_or_insert(false);
    let mut spec = blocking(move || import::receive(&mut upload, &mut spec, &shared).map(|()| spec)).await?;
    if spec.settings().reboots_by_default() {
        spec.hardware.auto_reboot.get_or_insert(true);
    }
    let warnings = check_boot(state, &mut spec).await?;
    // The caller's directories are of no use to other nodes.
    for (_, path) in spec.boot_files() {
        *path = path.file_name().unwrap_or_default().into();
    }
    let text =
        spec.to_text().map_err(|what| Failure::new(exit::USAGE, format!("cannot create {name}: {what}")))?;
    if creation.watch.cancelled() {
        return Err(cancelled());
    }
    creation.watch.begin_step(format!("starting {name} on {}", state.config.name));
    let events_before = state.events.after(0).last().map_or(0, |event| event.number);
    let written = state.definitions.create(name.clone(), text).await?;
    if let Some(definition) = &written.definition {
        let boot = FirstBoot { state, definition, waits_for_snapshot, watch: &creation.watch };
        if let Err(failure) = boot.follow(events_before).await {
            return Err(undo(state, definition, failure).await);
        }
    }
    let expected = written.members.iter().filter(|member| {
        member.state == MemberState::Current && member.has_secret && member.node != state.cluster.node_id()
    });
    let (expected, deadline) = (expected.count(), Instant::now() + PEERS_TIMEOUT);
    while preflight::peers_running(state, &name).await.len() < expected && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let mut changed = Changed::of(state, name, written);
    changed.warnings.extend(warnings);
    Ok(changed)
}

/// Checks that this host can boot the imported files, and fixes the accelerator: memory that one saved cannot be
/// restored by the other, so the nodes must not choose separately. Returns warnings.
async fn check_boot(state: &AdminState, spec: &mut ServiceSpec) -> Result<Vec<String>, Failure> {
    let name = spec.service.name.clone();
    if spec.service.vm.is_none() {
        return Ok(Vec::new());
    }
    let checked = preflight::host(state, &preflight::local(state, spec)).await?;
    let report = checked.map_err(|error| preflight::cannot_run(&name, &error_chain(&error)))?;
    if let Some(problem) = &report.boot_problem {
        return Err(preflight::cannot_run(&name, problem));
    }
    if report.accel == Accel::Kvm {
        if spec.settings().has_plain_default_cpu() {
            spec.hardware.cpu = Some(portable(state, spec).await?.model);
        }
        adapt_vendor(state, spec).await;
    }
    let mut warnings = Vec::from_iter(tracking_warning(&spec.settings(), report.tracking.as_ref()));
    let Some(vm) = spec.service.vm.as_mut().filter(|vm| vm.accel == Accel::Auto) else {
        return Ok(warnings);
    };
    // A service that may boot from its disk can move between accelerators.
    if spec.hardware.cold_boot != Some(true) {
        vm.accel = report.accel;
    }
    let emulated = format!(
        "KVM does not work on this node, so {name} is emulated, many times slower: `snapctl doctor` shows why, and \
         `snapctl service set {name} --accel kvm` switches later"
    );
    if report.accel == Accel::Tcg {
        warnings.push(emulated);
    }
    Ok(warnings)
}

fn cancelled() -> Failure {
    Failure::new(exit::INTERRUPTED, "the creation was cancelled")
}

/// Purges a service that never served. No majority is needed: a node that misses this learns of it with the service.
async fn undo(state: &AdminState, definition: &Definition, failure: Failure) -> Failure {
    let (name, current) = (&definition.name, state.definitions.get(&definition.name));
    let Some(current) = current.filter(|current| current.id == definition.id) else { return failure };
    match state.definitions.purge(&current.target(), true).await {
        Ok(_) => failure.with_hint("the service was not created; fix the cause and run the command again"),
        Err(error) => {
            tracing::error!(service = %name, error = error_chain(&error), "cannot undo the creation");
            failure.with_hint(format!("`snapctl service delete {name} --purge` removes what is left of it"))
        }
    }
}

struct FirstBoot<'a> {
    state: &'a AdminState,
    definition: &'a Definition,
    waits_for_snapshot: bool,
    watch: &'a CreationWatch,
}

impl FirstBoot<'_> {
    /// Returns when the service runs, or has its first snapshot. The driver's own timeouts bound the boot.
    async fn follow(&self, mut seen: u64) -> Result<(), Failure> {
        let (state, name) = (self.state, &self.definition.name);
        let failed = |why: &str| Failure::new(exit::FAILURE, format!("{name} did not start: {why}"));
        let deadline =
            Instant::now() + ELECTION_TIMEOUT + Duration::from_millis(state.config.timing.lonely_ms);
        applied(state, self.definition).await;
        let (mut last_problem, mut has_begun, mut is_running) = (None, false, false);
        loop {
            if self.watch.cancelled() || state.cancel.is_cancelled() {
                return Err(cancelled());
            }
            if state.definitions.get(name).is_none_or(|current| current.id != self.definition.id) {
                return Err(failed("another node created or purged a service of that name meanwhile"));
            }
            for event in state.events.wait_after(seen, POLL_INTERVAL).await {
                seen = event.number;
                match event.what {
                    what if what.service() != Some(name) => {}
                    Happening::Problem { what, .. } => last_problem = Some(what),
                    Happening::Snapshot { .. } => return Ok(()),
                    Happening::Role { to: Role::Server, .. } if !self.waits_for_snapshot => return Ok(()),
                    Happening::Role { to: Role::Server, .. } => {
                        is_running = true;
                        let is_probed = state.settings_of(name).is_some_and(|it| it.probe.is_some());
                        let awaited = if is_probed { "pass its probe" } else { "take its first snapshot" };
                        self.watch.begin_step(format!("waiting for {name} to {awaited}"));
                    }
                    Happening::Role { to: Role::Candidate | Role::Electing, why, .. } if has_begun => {
                        return Err(failed(&last_problem.unwrap_or(why)));
                    }
                    Happening::Role { to, .. } => has_begun |= to == Role::Restoring,
                    _ => {}
                }
            }
            if !has_begun && !is_running && Instant::now() >= deadline {
                return Err(failed(last_problem.as_deref().unwrap_or("this node was not elected")));
            }
        }
    }
}
