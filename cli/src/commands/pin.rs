//! `snapctl pin`, `pins` and `unpin`: protect snapshots from garbage collection.

use clap::Args;
use serde_json::Value;
use sustain_node::operations::Failure;
use sustain_node::upkeep::{self, PinCall, UnpinCall};
use sustain_node::{exit, routes};
use sustain_proto::PinName;

use crate::exit_codes::EXIT_CODES;
use crate::output::{Output, to_value};
use crate::target::{Selection, Target};
use crate::{snapshot_name, text};

/// Keep a snapshot until it is unpinned
///
/// Neither `rebase` nor `gc` removes a pinned snapshot. Every node that has the key of a service holds its
/// pins: the command waits up to 5 s for them, and names those that do. Other pins apply to this store only.
///
/// For the latest snapshot of a running service, the guest first syncs. If the snapshot may lack recent writes, it is
/// pinned all the same, and the command exits with 3.
///
/// Example: snapctl --store ./states pin mail@latest --name before-upgrade
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct PinArgs {
    #[arg(help = snapshot_name::HELP)]
    snapshot: String,

    /// Name of the pin [default: a prefix of the snapshot ID]
    #[arg(long)]
    name: Option<PinName>,
}

pub(crate) fn pin(args: PinArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let call = PinCall { snapshot: snapshot_name::absolute(selection, &args.snapshot)?, name: args.name };
    let value = match selection.target(false)? {
        Target::Store(store) => to_value(&upkeep::pin(&store, &call)?)?,
        Target::Daemon(client) => client.post(routes::PIN.untyped(), &call)?,
    };
    output.result(&value, |value| {
        let of = |key: &str| value[key].as_str().unwrap_or("?").to_owned();
        let list = |key: &str| value[key].as_array().into_iter().flatten().filter_map(Value::as_str);
        let mut lines = vec![format!("pinned {} as {}", of("snapshot"), of("name"))];
        let holders: Vec<&str> = list("held_by").collect();
        if !holders.is_empty() {
            lines.push(format!("held by {}", holders.join(", ")));
        }
        lines.extend(list("warnings").map(|warning| format!("warning: {warning}")));
        lines.join("\n")
    })?;
    Ok(if value["current"] == false { exit::PARTIAL } else { exit::SUCCESS })
}

/// List the pins, by name
///
/// Example: snapctl --store ./states pins
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct PinsArgs {}

pub(crate) fn pins(_args: PinsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let value: Value = match selection.target(false)? {
        Target::Store(store) => to_value(&upkeep::pins(&store)?)?,
        Target::Daemon(client) => client.get(routes::PINS.untyped())?,
    };
    output.result(&value, describe)?;
    Ok(exit::SUCCESS)
}

fn describe(value: &Value) -> String {
    let mut rows = vec![["pin", "service", "number", "snapshot"].map(str::to_owned).to_vec()];
    for pin in value.as_array().into_iter().flatten() {
        let of = |key: &str| pin[key].as_str().unwrap_or("-").to_owned();
        rows.push(vec![of("name"), of("service"), pin["seq"].to_string(), of("snapshot")]);
    }
    if rows.len() == 1 { "there are no pins".to_owned() } else { text::table(&rows) }
}

/// Remove the pin from a snapshot
///
/// The next `rebase` or `gc` removes data that only this pin retained. A pin of a service is removed on every node.
///
/// Example: snapctl --store ./states unpin before-upgrade
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UnpinArgs {
    /// Name of the pin
    name: PinName,
}

pub(crate) fn unpin(args: UnpinArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let call = UnpinCall { name: args.name };
    match selection.target(false)? {
        Target::Store(store) => upkeep::unpin(&store, &call)?,
        Target::Daemon(client) => client.post(routes::UNPIN, &call)?,
    }
    output.result(&serde_json::json!({ "unpinned": call.name }), |_| format!("unpinned {}", call.name))?;
    Ok(exit::SUCCESS)
}
