//! The routes that give a guest a new version of its application, or a new cloud-init seed.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_failover::operation::{Goal, Shutdown, Update};
use sustain_proto::ServiceName;

use super::dispatch::Handlers;
use super::lifecycle::{control, handle_with_key, run, run_as};
use super::routes;
use super::state::AdminState;
use crate::clock::millis;
use crate::failure::Failure;
use crate::service::requests::{Outcome, Request, Seed};
use crate::{exit, limits};

/// The most bytes of keys and user data in a new seed. Encoded, they fit one request to the primary.
const SEED_BYTES_MAX: usize = 32 << 10;

/// A request to switch to a version that has been staged in the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateCall {
    /// The service.
    pub service: ServiceName,
    /// The number under which the version is staged.
    pub revision: u64,
    /// How long the version may take to become healthy.
    pub timeout_ms: u64,
    /// Whether the connections that the version opens pass before it is committed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_download: bool,
    /// Whether the version need not pass the service's probe, because it gives up the probed port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_probe: bool,
    /// Whether the guest's connections to NFS and SMB servers pass before the version is committed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_shares: bool,
}

/// A request to boot a created service with a new cloud-init seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedCall {
    /// The service.
    pub service: ServiceName,
    /// The seed's contents.
    pub seed: Seed,
    /// How long the guest has to shut down. Defaults to [`limits::SHUTDOWN_TIMEOUT`].
    #[serde(default)]
    pub timeout_ms: Option<u64>,
    /// Only check the request.
    #[serde(default)]
    pub dry_run: bool,
}

pub(super) fn register(handlers: &mut Handlers) {
    handlers.post(routes::UPDATE, update);
    handlers.post(routes::REPLACE_SEED, replace_seed);
}

async fn update(state: Arc<AdminState>, call: UpdateCall) -> Result<Outcome, Failure> {
    let handle = handle_with_key(&state, &call.service)?;
    check_service(&state, &call.service, "update")?;
    let UpdateCall { revision, timeout_ms, may_download, skips_probe, has_shares, .. } = call;
    let update = Update { revision, timeout_ms, may_download, skips_probe, has_shares };
    run(control(&state, &handle), Goal::Update(update), false).await
}

async fn replace_seed(state: Arc<AdminState>, call: SeedCall) -> Result<Option<Outcome>, Failure> {
    let SeedCall { service, seed, timeout_ms, dry_run } = call;
    let handle = handle_with_key(&state, &service)?;
    check_service(&state, &service, "replace the seed of")?;
    let key_bytes = serde_json::json!(seed.ssh_keys).to_string().len();
    if key_bytes + seed.user_data.as_ref().map_or(0, |data| data.0.len()) > SEED_BYTES_MAX {
        let what = format!("the keys and user data of a new seed exceed {} KiB", SEED_BYTES_MAX >> 10);
        return Err(Failure::new(exit::USAGE, what).with_hint("compress the user data with gzip"));
    }
    seed.image(&service).map_err(|error| Failure::new(exit::USAGE, error_chain(&error)))?;
    if dry_run {
        return Ok(None);
    }
    let shutdown = Shutdown::Clean { timeout_ms: timeout_ms.unwrap_or(millis(limits::SHUTDOWN_TIMEOUT)) };
    // The work has a task of its own, so that a caller who disconnects does not leave the service stopped.
    let task = state.tasks.clone().spawn(state.cancel.clone().run_until_cancelled_owned(async move {
        let control = control(&state, &handle);
        run(control, Goal::Stop(shutdown), false).await?;
        run_as(control, Goal::Start, false, |order| Request::RunWithSeed(order, seed.clone())).await
    }));
    let Ok(Some(outcome)) = task.await else {
        return Err(Failure::new(exit::UNREACHABLE, "the node is stopping")
            .with_hint("run the command again on another node"));
    };
    let outcome = outcome?;
    if !outcome.changed {
        let what = format!("another command has started {service} with its old seed");
        return Err(Failure::new(exit::BUSY, what).with_hint("run the command again"));
    }
    Ok(Some(outcome))
}

/// Checks that the service is a created VM, and that any primary knows the command.
fn check_service(state: &AdminState, service: &ServiceName, verb: &str) -> Result<(), Failure> {
    let refusal = |why: &str| Failure::new(exit::USAGE, format!("cannot {verb} {service}: {why}"));
    if !state.settings_of(service).is_some_and(|settings| settings.is_created && settings.vm.is_some()) {
        return Err(refusal("it is not a VM that `snapctl service create` has made"));
    }
    Ok(())
}
