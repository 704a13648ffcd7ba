//! `snapctl key forget`: removes unused secrets from a node's secret file.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use sustain_node::config::{Config, load_secrets, replace_secrets};
use sustain_node::operations::Failure;
use sustain_proto::{KeyId, ServiceName};
use sustain_store::{Secret, ServiceKeys};

use super::{secret_failure, secret_file};
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Remove unused old secrets from a node's secret file
///
/// This is the last step of a key change; it keeps a compromised node from revealing old secrets. The newest secret
/// is always kept, as is any secret that a snapshot on this node needs. Run the command on every node. A standalone
/// store (--store) does this automatically.
///
/// Example: snapctl key forget mail --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ForgetArgs {
    /// Service name [default: the cluster secret]
    service: Option<ServiceName>,
}

pub(super) fn run(args: ForgetArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if selection.store.is_some() {
        return Err(Failure::new(2, "a standalone store removes an old key automatically once it is unused")
            .with_hint(
                "run `snapctl rebase SERVICE` to re-encrypt; `snapctl key list` shows how each key is used",
            ));
    }
    let (_, config) = selection.load_config()?;
    let service = args.service.as_ref();
    let path = secret_file(&config, service)?.ok_or_else(|| {
        Failure::new(2, "no secret file is configured for this")
            .with_hint("omit the service name to use the cluster's secret file")
    })?;
    let mut secrets = load_secrets(&path).map_err(|error| secret_failure(&error))?;
    let all: Vec<ServiceKeys> = selection.client()?.get("/v1/keys")?;
    let used: BTreeSet<KeyId> = used(&all);
    let is_used = |secret: &Secret| match service {
        Some(_) => used.contains(&secret.id()),
        None => services(&config, &all).iter().any(|name| used.contains(&secret.of_service(name).id())),
    };
    let mut removed = Vec::new();
    let mut kept = 0_usize;
    secrets.remove_older(|secret| {
        let is_unused = !is_used(secret);
        if is_unused {
            removed.push(secret.id())
        } else {
            kept += 1
        }
        is_unused
    });
    if !removed.is_empty() {
        replace_secrets(&path, &secrets).map_err(|error| secret_failure(&error))?;
    }
    output.result(
        &json!({ "file": path.to_string_lossy(), "forgotten": removed, "still_needed": kept }),
        |_| {
            let removed: Vec<String> = removed.iter().map(KeyId::to_string).collect();
            match (removed.is_empty(), kept) {
                (true, 0) => format!("{} has no older secret", path.display()),
                (true, _) => "nothing was removed: snapshots on this node need every secret".to_owned(),
                (false, _) => format!("removed {} from {}", removed.join(", "), path.display()),
            }
        },
    )?;
    Ok(0)
}

fn used(all: &[ServiceKeys]) -> BTreeSet<KeyId> {
    all.iter().flat_map(|keys| &keys.keys).filter(|key| key.snapshots > 0).map(|key| key.id).collect()
}

/// All services that may use a key derived from the cluster secret.
fn services(config: &Config, all: &[ServiceKeys]) -> BTreeSet<ServiceName> {
    let configured = config.services.iter().map(|service| service.name.clone());
    configured.chain(all.iter().map(|keys| keys.service.clone())).collect()
}
