//! The checks of `snapctl doctor`. `observe` collects `facts`, and `judge` turns them into [`Finding`]s.

mod buffers;
mod confinement;
mod facts;
mod finding;
mod judge;
mod lan;
mod observe;
mod ports;
mod running;

use std::sync::Arc;

use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
use crate::api::monitor::key_concerns;
use crate::config::Config;
use crate::failure::Failure;

pub use finding::{Finding, Level};

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::DOCTOR, doctor);
}

async fn doctor(state: Arc<AdminState>) -> Result<Vec<Finding>, Failure> {
    let config = state.current_config();
    let keys = key_concerns(&state).await;
    let buffers = state.cluster.socket_buffers();
    let facts = running::facts(state).await?;
    let mut findings = findings_of(&facts, Some(&config));
    findings.push(buffers::judge(buffers));
    findings.extend(lan::examine(&config, facts.peers.as_deref().unwrap_or_default()));
    for concern in keys {
        let finding = if concern.fails_check() { Finding::failure } else { Finding::warning };
        findings.push(finding("keys", concern.what, concern.step));
    }
    Ok(findings)
}

/// Examines this machine from the calling process, for a node that is not running or does not exist yet. Blocks for
/// as long as QEMU's probes take.
#[must_use]
pub fn examine(node: Option<&Config>) -> Vec<Finding> {
    findings_of(&observe::stopped(node), node)
}

fn findings_of(facts: &facts::Facts, node: Option<&Config>) -> Vec<Finding> {
    let mut findings = judge::judge(facts);
    if let Ok(qemu) = &facts.qemu {
        findings.extend(confinement::examine(&qemu.path, node));
    }
    findings
}
