//! `snapctl key change`: rotates a key at the next rebase.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use sustain_base::error_chain;
use sustain_node::admin::ServiceCall;
use sustain_node::config::{Config, give_secret, load_secrets, replace_secrets, save, save_secrets};
use sustain_node::definitions::{KeyChange, MemberState};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_store::{ChangeKeyError, Secret, Secrets};

use super::{is_distributed, secret_failure, secret_file};
use crate::client::Client;
use crate::commands::service::edit_failure;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::{Selection, read_config};

/// Rotate a key: the next rebase re-encrypts all retained data
///
/// The old key is needed until that rebase. A standalone store (--store) then removes it automatically.
///
/// For a service made by `snapctl service create`, run the command on any running node that has the cluster's secret.
/// The key reaches the other nodes by itself, and encrypts once a majority and all reachable members have it. With
/// --distribute, a service in the configuration files changes its key in the same way, then and afterwards.
///
/// Otherwise, the command adds a secret to the service's secret file, creating the file if necessary,
/// or to the cluster's if no service is named. Copy the file to every node that may run the service before restarting
/// any of them: a node without the new secret stores the snapshots but cannot run them. Repeat --config to update
/// several nodes on this machine.
///
/// Example (a cluster): sudo snapctl key change mail
///
/// Example (a store): snapctl --store ./states key change mail
///
/// Example (two nodes): snapctl key change mail --config node-1/config.toml --config node-2/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ChangeArgs {
    /// Service name [default: the cluster secret, used by all services without their own secret file]
    service: Option<ServiceName>,

    /// Let the cluster distribute the key of a configured service that has no `secret-file` of its own
    #[arg(long, requires = "service")]
    distribute: bool,
}

pub(super) fn run(args: ChangeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if selection.store.is_some() && !args.distribute {
        return in_store(args, selection, output);
    }
    let configs = selection.load_configs()?;
    match (&args.service, configs.first()) {
        (Some(service), Some((_, config))) if args.distribute || is_distributed(config, service)? => {
            distribute(service, config, output)
        }
        _ => in_files(&args, &configs, output),
    }
}

fn distribute(service: &ServiceName, config: &Config, output: &Output) -> Result<u8, Failure> {
    if config.services.iter().any(|known| known.name == *service && known.secret_file.is_some()) {
        return Err(Failure::new(
            exit::USAGE,
            format!("{service} has its own secret file, so not every node may have its key"),
        )
        .with_hint("omit --distribute, and copy the file to the nodes that may run the service"));
    }
    let call = ServiceCall { service: service.clone() };
    let change: KeyChange = Client::new(config.admin_socket.clone()).post(routes::CHANGE_KEY, &call)?;
    output.result(&change, describe_change)?;
    Ok(exit::SUCCESS)
}

fn describe_change(KeyChange { service, key, encrypts, members, .. }: &KeyChange) -> String {
    let mut text = if *encrypts {
        format!("{service} has the new key {key}; its primary now re-encrypts the data\n")
    } else {
        format!(
            "{service} has the new key {key}, which encrypts nothing yet; it starts to by itself when a majority and \
             all reachable members have it\n"
        )
    };
    for member in members {
        let reason = match member.state {
            MemberState::Current => continue,
            MemberState::Unreachable => "is unreachable, and gets the key when it returns",
            _ => "has not stored the key; see its log",
        };
        text.push_str(&format!("{} {reason}\n", member.name));
    }
    text + &format!("when `snapctl key list` shows that the old key is unused: snapctl key forget {service}")
}

fn in_store(args: ChangeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let service = args.service.ok_or_else(|| {
        Failure::new(exit::USAGE, "no service given")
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
    Ok(exit::SUCCESS)
}

/// A node's secret file and its current contents.
struct SecretFile {
    path: PathBuf,
    before: Option<Secrets>,
}

fn in_files(args: &ChangeArgs, configs: &[(PathBuf, Config)], output: &Output) -> Result<u8, Failure> {
    let service = args.service.as_ref();
    let files = configs.iter().map(|(_, config)| file_of(config, service));
    let files: Vec<SecretFile> = files.collect::<Result<_, _>>()?;
    if files.iter().any(|file| file.before != files[0].before) {
        return Err(Failure::new(exit::KEY, "these nodes do not have the same secrets")
            .with_hint("copy the primary's secret file to the other nodes, and try again"));
    }
    let new = Secret::generate().map_err(|fault| Failure::of(&fault, fault.kind()))?;
    let secrets = match files[0].before.clone() {
        None => Secrets::one(new),
        Some(mut secrets) => {
            let hint = "let the services rebase, then remove the old secrets with `snapctl key forget`";
            let added = secrets.add(new);
            added.map_err(|error| Failure::new(exit::USAGE, error.to_string()).with_hint(hint))?;
            secrets
        }
    };
    for (file, (path, config)) in files.iter().zip(configs) {
        match (&file.before, service) {
            (None, Some(service)) => create_service_secret((path, config), service, &file.path, &secrets)?,
            _ => replace_secrets(&file.path, &secrets).map_err(|error| secret_failure(&error))?,
        }
    }
    let paths: Vec<_> = files.iter().map(|file| file.path.to_string_lossy()).collect();
    let value = json!({ "service": service, "key": secrets.newest().id(), "files": paths });
    output.result(&value, |_| describe(service, &secrets, &files))?;
    Ok(exit::SUCCESS)
}

fn file_of(config: &Config, service: Option<&ServiceName>) -> Result<SecretFile, Failure> {
    match (secret_file(config, service)?, service) {
        (Some(path), _) => {
            let before = load_secrets(&path).map_err(|error| secret_failure(&error))?;
            Ok(SecretFile { path, before: Some(before) })
        }
        (None, Some(service)) => {
            // A guest's QEMU may be allowed to read the configuration's directory.
            Ok(SecretFile { path: config.key_file.with_file_name(format!("{service}.secret")), before: None })
        }
        (None, None) => Err(Failure::new(exit::KEY, format!("{} has no `secret-file`", config.name))
            .with_hint("run the command on a node that has the secret, or name a service")),
    }
}

/// Writes the secret file first: a node whose configuration names a missing file stores the service but cannot run
/// it.
fn create_service_secret(
    (config, node): (&Path, &Config),
    service: &ServiceName,
    file: &Path,
    secrets: &Secrets,
) -> Result<(), Failure> {
    save_secrets(file, secrets).map_err(|error| secret_failure(&error))?;
    // The daemon may run as another user than this command. It can read its own key.
    if let (Ok(key), true) = (node.key_file.metadata(), rustix::process::geteuid().is_root()) {
        let given = lchown(file, Some(key.uid()), Some(key.gid()));
        given.map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot change the owner of {}: {error}", file.display()))
        })?;
    }
    let text = read_config(config)?;
    let named = config.parent().and_then(|directory| file.strip_prefix(directory).ok()).unwrap_or(file);
    let text = give_secret(&text, config, service, &named.to_string_lossy());
    let text = text.map_err(|error| edit_failure(&error))?;
    save(config, &text).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))
}

/// What remains to be done after a change of the cluster's secret.
pub(super) const CREATED_KEYS: &str = "the old secret can still read services made by `service create`: once every \
    node has forgotten it and restarted, run `snapctl key change SERVICE` for each";

fn describe(service: Option<&ServiceName>, secrets: &Secrets, files: &[SecretFile]) -> String {
    let mut text = String::new();
    for file in files {
        text.push_str(&format!("{} has a new secret, {}\n", file.path.display(), secrets.newest().id()));
    }
    if let (Some(service), true) = (service, files.iter().any(|file| file.before.is_none())) {
        text.push_str(&format!(
            "each node's configuration must name its copy as the `secret-file` of {service}\n"
        ));
    }
    text.push_str(
        "1. copy the file, mode 0600, to every node that may run the service, before restarting any\n\
         2. export a new recovery file with `snapctl key export --recovery`; earlier ones lack this secret\n\
         3. restart the nodes one at a time; the next rebase encrypts the configured services with the new key\n\
         4. wait until `snapctl key list` on each node shows that the old key is unused\n\
         5. remove the old key with `snapctl key forget`",
    );
    if service.is_none() {
        text.push_str(&format!("\n{CREATED_KEYS}"));
    }
    text
}
