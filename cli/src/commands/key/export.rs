//! `snapctl key export`: backs up a service's secrets, or writes the cluster's recovery file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use sustain_base::finish_file;
use sustain_node::config::{Config, SecretError, save_secrets};
use sustain_node::definitions::{Exported, RecoveryFile};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_store::Secrets;

use super::{secret_failure, stored};
use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::install::write_file;
use crate::output::Output;
use crate::target::Selection;

/// Back up the secrets of a cluster or of one service to a new file
///
/// If a key is lost, so is all data encrypted with it. The file has mode 0600 and never replaces an existing one. It
/// is plain text: keep it away from the nodes, for example in a password manager.
///
/// With --recovery, the file and one store or an archive suffice for `snapctl recover`. It also covers services that
/// are created later and their key changes. The cluster records the export. After a change of a secret file or
/// a new entry in `[[services]]`, a node with an archive fails `snapctl status --check` until the next one. The exit
/// code is 3 if this node lacks the secret file of some service.
///
/// With a service's name, the file decrypts that service only, until its next key change. To use it, restore it as
/// DIR/keys/SERVICE, or name it as the service's `secret-file`.
///
/// Example (a cluster): sudo snapctl key export --recovery --to /media/stick/home.recovery
///
/// Example (a store): snapctl --store ./states key export mail --to /media/stick/mail.secret
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ExportArgs {
    /// Service name
    #[arg(required_unless_present = "recovery")]
    service: Option<ServiceName>,

    /// Write the cluster's recovery file
    #[arg(long, conflicts_with = "service")]
    recovery: bool,

    /// File to create
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

pub(super) fn run(args: ExportArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let ExportArgs { service, to, recovery } = args;
    let Some(service) = service.filter(|_| !recovery) else { return export_recovery(&to, selection, output) };
    let secrets = if selection.store.is_some() {
        selection.readable_store()?.secrets(&service).map_err(|fault| Failure::of(&fault, fault.kind()))?
    } else {
        secrets_of(&selection.load_config()?.1, &service)?
    };
    let secrets = secrets.ok_or_else(|| {
        Failure::new(exit::KEY, format!("no key for {service} here"))
            .with_hint("export it on a node that has it; check with `snapctl key list`")
    })?;
    save_secrets(&to, &secrets).map_err(|error| secret_failure(&error))?;
    let keys: Vec<String> = secrets.iter().map(|secret| secret.id().to_string()).collect();
    output.result(&json!({ "service": service, "file": to.to_string_lossy(), "keys": keys }), |_| {
        let (keys, to) = (keys.join(", "), to.display());
        format!(
            "{to} decrypts the snapshots of {service} (key {keys}): keep it secret, and away from the nodes"
        )
    })?;
    Ok(exit::SUCCESS)
}

/// All secrets of a service on a node: those from its files and those that the cluster distributes.
fn secrets_of(config: &Config, service: &ServiceName) -> Result<Option<Secrets>, Failure> {
    let (stored, configured) = (stored(config)?, config.services.iter().find(|known| known.name == *service));
    let mut in_files = config.secrets_of(service).map_err(|error| secret_failure(&error))?;
    in_files.take_if(|_| configured.is_none() && stored.has(service));
    let mut all = [in_files.iter().flat_map(Secrets::iter).cloned().collect(), stored.secrets(service)];
    // The secret that encrypts comes last.
    if configured.is_some_and(|known| known.secret_file.is_some()) {
        all.reverse();
    }
    let mut all = all.into_iter().flatten();
    let Some(mut secrets) = all.next().map(Secrets::one) else { return Ok(None) };
    all.try_for_each(|secret| secrets.add(secret)).map_err(|error| {
        Failure::new(exit::USAGE, error.to_string())
            .with_hint(format!("remove unused ones with `snapctl key forget {service}`"))
    })?;
    Ok(Some(secrets))
}

fn export_recovery(to: &Path, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let Export { cluster, missing } = write_recovery_file(to, selection, output)?;
    let value = json!({ "cluster": cluster, "file": to.to_string_lossy(), "missing": missing });
    output.result(&value, |_| {
        format!(
            "{} and any one node's store restore cluster {cluster} with `snapctl recover`\n\
             it decrypts every service: keep it secret, and away from the nodes",
            to.display()
        )
    })?;
    Ok(if missing.is_empty() { exit::SUCCESS } else { exit::PARTIAL })
}

/// A recovery file that has been written.
pub(crate) struct Export {
    cluster: String,
    /// The services whose own secrets it lacks.
    pub(crate) missing: Vec<ServiceName>,
}

/// Writes the recovery file of the selected node, and has the cluster record that.
pub(crate) fn write_recovery_file(
    to: &Path,
    selection: &Selection,
    output: &Output,
) -> Result<Export, Failure> {
    let (_, settings) = selection.load_config()?;
    let keys = settings.cluster_keys().map_err(|error| secret_failure(&error))?;
    if keys.secrets.is_none() {
        return Err(Failure::new(exit::KEY, format!("{} does not have the cluster's secret", settings.name))
            .with_hint("run the command on a node that can run services"));
    }
    let missing: Vec<_> =
        keys.services.iter().filter(|(_, own)| own.is_none()).map(|(name, _)| name.clone()).collect();
    let file = RecoveryFile::of(&settings, keys);
    let text = file.format().map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    write_new(to, &text)
        .map_err(|source| secret_failure(&SecretError::File { path: to.to_owned(), source }))?;
    for service in &missing {
        output.message(&format!(
            "warning: this node lacks the secret file of {service}, so the file cannot recover it"
        ));
    }
    write_receipt(&settings.key_file, &file).map_err(|failure| {
        let what = format!("{} is complete, but its export is not recorded: {}", to.display(), failure.error);
        Failure::new(exit::PARTIAL, what)
    })?;
    let client = Client::new(settings.admin_socket.clone());
    if client.is_listening()
        && let Err(failure) = client.post(routes::CHECK_EXPORT, &())
    {
        output.message(&format!("note: the other nodes learn of this export later: {}", failure.error));
    }
    Ok(Export { cluster: settings.cluster, missing })
}

/// Tells the node with this key file that the operator has a recovery file. The node may run as another user.
pub(crate) fn write_receipt(key_file: &Path, file: &RecoveryFile) -> Result<(), Failure> {
    let json = serde_json::to_vec(&file.exported());
    let json = json.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    let path = std::path::absolute(Exported::receipt(key_file));
    write_file(&path.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?, json.as_slice(), 0o644)
}

/// Durably writes a new private file. An incomplete one is removed, so that it is not taken for a backup.
fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| finish_file(&file));
    written.inspect_err(|_| drop(fs::remove_file(path)))?;
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}
