//! `snapctl remove`: permanently removes a node from the cluster.

use std::io::{BufRead, IsTerminal};

use clap::Args;
use serde_json::Value;
use sustain_node::admin::RemoveCall;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Remove a node from the cluster permanently
///
/// All nodes refuse the removed node from then on; when it learns of that, it stops and erases the secrets that a
/// remaining member has too. Its key can never rejoin, so the machine must join with a new one. Nodes that it admitted
/// remain members if this node already knows them; any others are removed with it. Run this command on any other node
/// that has the cluster's secret. If the removed node had that secret too, `snapctl status --check` fails until the
/// keys that it knew are changed.
///
/// The node first hands its services over. The command refuses a removal that would stop a service, and warns if a
/// service could not survive another failure afterwards.
///
/// Example: snapctl remove attic --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct RemoveArgs {
    /// Node name or ID prefix
    node: String,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    /// Remove the node without a handover, even if that stops a service or it is the last other node
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: RemoveArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let call = |dry_run| RemoveCall { node: args.node.clone(), force: args.force, dry_run };
    let found = client.post(routes::REMOVE.untyped(), &call(true))?;
    let shown = |value: &Value| {
        let of = |key: &str| value[key].as_str().unwrap_or("?").to_owned();
        format!("{} ({} at {})", of("name"), of("id").get(..12).unwrap_or("?"), of("address"))
    };
    for warning in found["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output.message(&format!("warning: {warning}"));
    }
    if !args.yes {
        confirm(&format!("remove {} permanently?", shown(&found)), output)?;
    }
    // Remove by ID: the name may refer to another node by now.
    let id = found["id"].as_str().unwrap_or_default().to_owned();
    let removed =
        client.post(routes::REMOVE.untyped(), &RemoveCall { node: id, force: args.force, dry_run: false })?;
    output.result(&removed, |removed| format!("removed {}", shown(removed)))?;
    output.message("note: `snapctl status` lists the steps that remain");
    Ok(exit::SUCCESS)
}

fn confirm(question: &str, output: &Output) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::new(exit::USAGE, "cannot ask for confirmation without a terminal")
            .with_hint("use `--yes`"));
    }
    output.message(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    match (read, answer.trim()) {
        (Ok(_), "y" | "Y" | "yes") => Ok(()),
        _ => Err(Failure::new(exit::INTERRUPTED, "nothing was removed")),
    }
}
