//! `snapctl key change`: rotates a key at the next rebase.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use sustain_node::config::{Config, give_secret, load_secrets, replace_secrets, save, save_secrets};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_store::{ChangeKeyError, Secret, Secrets, error_chain};

use super::{secret_failure, secret_file};
use crate::commands::service::edit_failure;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::{Selection, read_config};

/// Rotate a key: the next rebase re-encrypts all retained data
///
/// The old key is needed until that rebase. A standalone store (--store) then removes it automatically.
///
/// In a cluster (--config), the command adds a secret to the service's secret file, creating the file if necessary,
/// or to the cluster's if no service is named. Copy the file to every node that may run the service before restarting
/// any of them: a node without the new secret stores the snapshots but cannot run them. Repeat --config to update
/// several nodes on this machine.
///
/// Example (a store): snapctl --store ./states key change mail
///
/// Example (two nodes): snapctl key change mail --config node-1/config.toml --config node-2/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ChangeArgs {
    /// Service name [default: the cluster secret, used by all services without their own secret file]
    service: Option<ServiceName>,
}

pub(super) fn run(args: ChangeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if selection.store.is_some() {
        in_store(args, selection, output)
    } else {
        in_cluster(&args, selection, output)
    }
}

fn in_store(args: ChangeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let service = args.service.ok_or_else(|| {
        Failure::new(2, "no service given")
            .with_hint("name the service whose key to change; `snapctl key list` lists them")
    })?;
    let store = selection.readable_store()?;
    let key = store.change_key(&service).map_err(|error| {
        let failure = Failure::of(&error, error.kind());
        match error {
            ChangeKeyError::TooMany { .. } => {
                failure.with_hint(format!("run `snapctl rebase {service}` first"))
            }
            _ => failure,
        }
    })?;
    output.result(&json!({ "service": service, "key": key }), |_| {
        format!(
            "the next rebase of {service} encrypts all data with key {key}; `snapctl rebase {service}` does it now\n\
             both keys are needed until then; back them up with `snapctl key export`"
        )
    })?;
    Ok(0)
}

/// A node's secret file and its current contents.
struct SecretFile {
    path: PathBuf,
    before: Option<Secrets>,
}

fn in_cluster(args: &ChangeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let configs = selection.load_configs()?;
    let service = args.service.as_ref();
    let files = configs.iter().map(|(path, config)| file_of(path, config, service));
    let files: Vec<SecretFile> = files.collect::<Result<_, _>>()?;
    if files.iter().any(|file| file.before != files[0].before) {
        return Err(Failure::new(14, "these nodes do not have the same secrets")
            .with_hint("copy the primary's secret file to the other nodes, and try again"));
    }
    let new = Secret::generate().map_err(|fault| Failure::of(&fault, fault.kind()))?;
    let secrets = match files[0].before.clone() {
        None => Secrets::one(new),
        Some(mut secrets) => {
            let hint = "let the services rebase, then remove the old secrets with `snapctl key forget`";
            let added = secrets.add(new);
            added.map_err(|error| Failure::new(2, error.to_string()).with_hint(hint))?;
            secrets
        }
    };
    for (file, (path, _)) in files.iter().zip(&configs) {
        match (&file.before, service) {
            (None, Some(service)) => create_service_secret(path, service, &file.path, &secrets)?,
            _ => replace_secrets(&file.path, &secrets).map_err(|error| secret_failure(&error))?,
        }
    }
    let paths: Vec<_> = files.iter().map(|file| file.path.to_string_lossy()).collect();
    let value = json!({ "service": service, "key": secrets.newest().id(), "files": paths });
    output.result(&value, |_| describe(service, &secrets, &files))?;
    Ok(0)
}

fn file_of(path: &Path, config: &Config, service: Option<&ServiceName>) -> Result<SecretFile, Failure> {
    match (secret_file(config, service)?, service) {
        (Some(path), _) => {
            let before = load_secrets(&path).map_err(|error| secret_failure(&error))?;
            Ok(SecretFile { path, before: Some(before) })
        }
        (None, Some(service)) => {
            Ok(SecretFile { path: path.with_file_name(secret_file_name(service)), before: None })
        }
        (None, None) => Err(Failure::new(14, format!("{} has no `secret-file`", config.name))
            .with_hint("run the command on a node that has the secret, or name a service")),
    }
}

fn secret_file_name(service: &ServiceName) -> String {
    format!("{service}.secret")
}

/// Writes the secret file first: a node whose configuration names a missing file stores the service but cannot run
/// it.
fn create_service_secret(
    config: &Path,
    service: &ServiceName,
    file: &Path,
    secrets: &Secrets,
) -> Result<(), Failure> {
    save_secrets(file, secrets).map_err(|error| secret_failure(&error))?;
    let text = read_config(config)?;
    let text = give_secret(&text, config, service, &secret_file_name(service));
    let text = text.map_err(|error| edit_failure(&error))?;
    save(config, &text).map_err(|error| Failure::new(1, error_chain(&error)))
}

fn describe(service: Option<&ServiceName>, secrets: &Secrets, files: &[SecretFile]) -> String {
    let mut text = String::new();
    for file in files {
        text.push_str(&format!("{} has a new secret, {}\n", file.path.display(), secrets.newest().id()));
    }
    if let (Some(service), true) = (service, files.iter().any(|file| file.before.is_none())) {
        let name = secret_file_name(service);
        text.push_str(&format!("each node's configuration needs `secret-file = \"{name}\"` for {service}\n"));
    }
    text.push_str(
        "1. copy the file, mode 0600, to every node that may run the service, before restarting any\n\
         2. restart the nodes one at a time; the next rebase encrypts all data with the new key\n\
         3. wait until `snapctl key list` on each node shows that the old key is unused\n\
         4. remove the old key with `snapctl key forget`, and back up the new one with `snapctl key export`",
    );
    text
}
