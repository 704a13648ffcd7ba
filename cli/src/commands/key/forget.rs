//! `snapctl key forget`: removes unused secrets from a node's secret file.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use sustain_node::admin::ServiceCall;
use sustain_node::config::{Config, load_secrets, replace_secrets};
use sustain_node::definitions::StoredDefinitions;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::{KeyId, ServiceName};
use sustain_store::{Secret, Secrets, ServiceKeys};

use super::{is_distributed, secret_failure, secret_file, stored};
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Remove old secrets that are no longer used
///
/// This is the last step of a key change; it keeps a compromised node from revealing old secrets. The newest secret
/// is always kept. A standalone store (--store) does this automatically.
///
/// If the cluster distributes the service's keys, run the command once, while all members are up. It keeps any secret
/// that a snapshot on any of them needs. For a secret file, run it on every node; it considers only that node's
/// snapshots. Every PC must run with the new cluster secret first. If you have an archive or a recovery file, you first
/// need a recovery file that has both the old and the new secret.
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
        return Err(Failure::new(
            exit::USAGE,
            "a standalone store removes an old key automatically once it is unused",
        )
        .with_hint(
            "run `snapctl rebase SERVICE` to re-encrypt; `snapctl key list` shows how each key is used",
        ));
    }
    let (_, config) = selection.load_config()?;
    let service = args.service.as_ref();
    match service {
        Some(service) if is_distributed(&config, service)? => return in_cluster(service, selection, output),
        _ => {}
    }
    let path = secret_file(&config, service)?.ok_or_else(|| {
        Failure::new(exit::USAGE, "no secret file is configured for this")
            .with_hint("omit the service name to use the cluster's secret file")
    })?;
    let mut secrets = load_secrets(&path).map_err(|error| secret_failure(&error))?;
    let all = selection.client()?.get(routes::KEYS)?;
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
        if service.is_none() {
            check_definitions(&config, &secrets)?;
        }
        selection.client()?.post(routes::CHECK_FORGET, &args.service)?;
        replace_secrets(&path, &secrets).map_err(|error| secret_failure(&error))?;
        output.message(
            "keep your present recovery file, because older snapshots in an archive need the old secret",
        );
    }
    output.result(
        &json!({ "file": path.to_string_lossy(), "forgotten": removed, "still_needed": kept }),
        |_| {
            let removed: Vec<String> = removed.iter().map(KeyId::to_string).collect();
            match (removed.is_empty(), kept) {
                (true, 0) => format!("{} has no older secret", path.display()),
                (true, _) => "nothing was removed: snapshots on this node need every secret".to_owned(),
                (false, _) if service.is_none() => {
                    format!(
                        "removed {} from {}\n{}",
                        removed.join(", "),
                        path.display(),
                        super::change::CREATED_KEYS
                    )
                }
                (false, _) => format!("removed {} from {}", removed.join(", "), path.display()),
            }
        },
    )?;
    Ok(exit::SUCCESS)
}

fn in_cluster(service: &ServiceName, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let done = selection.client()?.post(routes::FORGET_KEYS, &ServiceCall { service: service.clone() })?;
    output.result(&done, |done| {
        let removed: Vec<String> = done.forgotten.iter().map(KeyId::to_string).collect();
        match (removed.is_empty(), done.still_needed) {
            (true, 0) => format!("{service} has no older key"),
            (true, _) => "nothing was removed: snapshots on some member still need every key".to_owned(),
            (false, _) => format!("removed {} from every member", removed.join(", ")),
        }
    })?;
    Ok(exit::SUCCESS)
}

/// Refuses to keep only the cluster secrets `kept` if a definition, and with it a service's key, needs another one.
fn check_definitions(config: &Config, kept: &Secrets) -> Result<(), Failure> {
    let (before, after) = (stored(config)?, StoredDefinitions::read(&config.store, Some(kept))?);
    let what = match after.unreadable().difference(before.unreadable()).next() {
        Some(service) => format!("the key of {service} still needs the old cluster secret"),
        None if after.unreadable_notes() > before.unreadable_notes() => {
            "the cluster's settings or its records of exports and removals still need the old cluster secret"
                .to_owned()
        }
        None => return Ok(()),
    };
    Err(Failure::new(exit::USAGE, what)
        .with_hint("restart this node, so that it uses the new secret, and run the command again"))
}

fn used(all: &[ServiceKeys]) -> BTreeSet<KeyId> {
    all.iter().flat_map(|keys| &keys.keys).filter(|key| key.snapshots > 0).map(|key| key.id).collect()
}

/// All services that may use a key derived from the cluster secret.
fn services(config: &Config, all: &[ServiceKeys]) -> BTreeSet<ServiceName> {
    let configured = config.services.iter().map(|service| service.name.clone());
    configured.chain(all.iter().map(|keys| keys.service.clone())).collect()
}
