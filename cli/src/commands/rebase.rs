//! `snapctl rebase`: makes the newest snapshot the base.

use clap::Args;
use serde_json::Value;
use sustain_node::operations::Failure;
use sustain_node::upkeep::{self, RebaseCall};
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;

use super::gc::describe_deferred;
use crate::exit_codes::EXIT_CODES;
use crate::output::{Output, to_value};
use crate::progress::Bar;
use crate::target::{Selection, Target};
use crate::text;

/// Make the newest snapshot the new base, and drop older ones
///
/// Frees the data that only older, unpinned snapshots need. Retained snapshots restore as before, and the promoted
/// snapshot is still found by its old ID. To retain older snapshots by rule, use `snapctl gc`.
///
/// Example: snapctl --store ./states rebase mail
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct RebaseArgs {
    /// Service name
    service: ServiceName,

    /// Rebase only after 60 deltas, when the deltas exceed the base in size, or when half of the data is unused
    #[arg(long)]
    if_due: bool,

    /// Report what would be done, without changes; takes as long as a real run
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(args: RebaseArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let RebaseArgs { service, if_due, dry_run } = args;
    let call = RebaseCall { service, if_due, dry_run };
    let value = match selection.target(false)? {
        Target::Store(store) => {
            let bar = Bar::new("rebase", output.is_json());
            let report = upkeep::rebase(&store, &call, false, &bar);
            bar.finish();
            to_value(&report?)?
        }
        Target::Daemon(client) => client.post(routes::REBASE.untyped(), &call)?,
    };
    output.result(&value, |value| describe(value, dry_run))?;
    Ok(exit::SUCCESS)
}

fn describe(value: &Value, dry_run: bool) -> String {
    if let Some(growth) = value.get("growth") {
        let number = |key: &str| growth[key].as_u64().unwrap_or(0);
        return format!(
            "not due: {} of {} on a base of {}, {} unused",
            counted(number("deltas"), "delta", "deltas"),
            text::bytes(number("delta_bytes")),
            text::bytes(number("base_bytes")),
            text::bytes(number("dead_bytes")),
        );
    }
    let ids = |list: &Value| -> Vec<String> {
        list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let mut text = format!("base {}\n", value["base"].as_str().unwrap_or("?"));
    for pair in value["kept"].as_array().into_iter().flatten() {
        let pair = ids(pair);
        if let [before, now] = pair.as_slice() {
            text.push_str(&format!("kept {before} as {now}\n"));
        }
    }
    for id in ids(&value["dropped"]) {
        text.push_str(&format!("dropped {id}\n"));
    }
    let freed = text::bytes(value["bytes_freed"].as_u64().unwrap_or(0));
    text.push_str(&if dry_run {
        format!("{freed} would be freed; nothing was changed")
    } else {
        format!("{freed} freed")
    });
    describe_deferred(value).iter().for_each(|line| text.push_str(&format!("\n{line}")));
    text
}
