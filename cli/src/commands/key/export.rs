//! `snapctl key export`: backs up a service's secrets.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use sustain_node::config::save_secrets;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::secret_failure;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Back up the secrets of a service to a new file
///
/// Run this after the first push and after each key change, and keep the file away from the nodes: if a key is lost,
/// so is all data encrypted with it. The file has mode 0600 and never replaces an existing one. It decrypts this
/// service only. To use it, restore it as DIR/keys/SERVICE, or name it as the service's `secret-file`.
///
/// Example: snapctl --store ./states key export mail --to /media/stick/mail.secret
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ExportArgs {
    /// Service name
    service: ServiceName,

    /// File to create
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

pub(super) fn run(args: ExportArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let ExportArgs { service, to } = args;
    let secrets = if selection.store.is_some() {
        selection.readable_store()?.secrets(&service).map_err(|fault| Failure::of(&fault, fault.kind()))?
    } else {
        let (_, config) = selection.load_config()?;
        config.secrets_of(&service).map_err(|error| secret_failure(&error))?
    };
    let secrets = secrets.ok_or_else(|| {
        Failure::new(14, format!("no key for {service} here"))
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
    Ok(0)
}
