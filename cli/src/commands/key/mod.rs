//! `snapctl key`: lists, rotates and backs up encryption keys.

mod change;
pub(super) mod export;
mod forget;
mod list;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use sustain_base::error_chain;
use sustain_node::config::{Config, SecretError, load_secrets};
use sustain_node::definitions::StoredDefinitions;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::output::Output;
use crate::target::Selection;

/// Manage the encryption keys of services
///
/// Each service has its own key. A node without the key can store, verify and replicate the service's snapshots, but
/// cannot read them. If the key is lost, so is the data: keep a backup (`snapctl key export --recovery`)
/// away from the nodes. See docs/operations/encryption.md.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    List(list::ListArgs),
    Change(change::ChangeArgs),
    Export(export::ExportArgs),
    Forget(forget::ForgetArgs),
}

pub(crate) fn run(args: KeyArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    match args.command {
        KeyCommand::List(args) => list::run(args, selection, output),
        KeyCommand::Change(args) => change::run(args, selection, output),
        KeyCommand::Export(args) => export::run(args, selection, output),
        KeyCommand::Forget(args) => forget::run(args, selection, output),
    }
}

fn secret_failure(error: &SecretError) -> Failure {
    let failure = Failure::new(exit::FAILURE, error_chain(error));
    match error {
        SecretError::File { source, .. } if source.kind() == std::io::ErrorKind::AlreadyExists => {
            failure.with_hint("secrets are never overwritten: choose another name")
        }
        SecretError::File { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            Failure::new(exit::KEY, error_chain(error))
                .with_hint("restore it from a backup, or copy it from another node")
        }
        _ => failure,
    }
}

/// The service's own secret file, or the cluster's if `service` is `None`.
fn secret_file(config: &Config, service: Option<&ServiceName>) -> Result<Option<PathBuf>, Failure> {
    let Some(name) = service else { return Ok(config.secret_file.clone()) };
    let known = config.services.iter().find(|known| known.name == *name);
    let known = known.ok_or_else(|| {
        Failure::new(exit::NOT_FOUND, format!("{} has no service {name}", config.name))
            .with_hint("`snapctl service ls` lists the services; omit the name to use the cluster secret")
    })?;
    Ok(known.secret_file.clone())
}

/// The definitions and keys in a node's store.
pub(super) fn stored(config: &Config) -> Result<StoredDefinitions, Failure> {
    let secrets = config.secret_file.as_deref().map(load_secrets).transpose();
    Ok(StoredDefinitions::read(&config.store, secrets.map_err(|error| secret_failure(&error))?.as_ref())?)
}

/// Whether the cluster distributes a service's keys, so that a running node must change them.
fn is_distributed(config: &Config, name: &ServiceName) -> Result<bool, Failure> {
    match config.services.iter().find(|known| known.name == *name) {
        Some(known) if known.secret_file.is_some() => Ok(false),
        Some(_) => Ok(!stored(config)?.secrets(name).is_empty()),
        None => Ok(stored(config)?.has(name)),
    }
}
