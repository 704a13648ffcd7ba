//! `snapctl drill`: rehearses a takeover.

use clap::Args;
use sustain_node::admin::ServiceCall;
use sustain_node::operations::Failure;
use sustain_node::{DrillReport, exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Test whether this node could take over a service now
///
/// Restores the service on this node as a takeover would, with its log in sync or disk mode, but isolated from
/// clients and the network. It then runs the service's probe against it, and stops it. The running service is
/// unaffected. Run this command on a standby. Set `drill-every` in the configuration to drill periodically; `snapctl
/// status` shows the last result.
///
/// Example: snapctl drill mail --config node-2/config.toml
///
/// Example: snapctl drill mail --archive
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DrillArgs {
    /// Service name
    service: ServiceName,

    /// Rehearse a recovery instead: download the archive's latest snapshot, and test that. This also works on the
    /// primary, and writes nothing to the archive
    #[arg(long)]
    archive: bool,
}

pub(crate) fn run(args: DrillArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let service = args.service.clone();
    let route = if args.archive { routes::DRILL_ARCHIVE } else { routes::DRILL };
    let outcome = selection.client()?.post(route, &ServiceCall { service })?;
    output.result(&outcome, |outcome| {
        let text = format!("{} {}", args.service, describe(&outcome.report));
        match outcome.log_entries {
            Some(count) => format!(
                "{text}\nthe drill included the {} after it",
                counted(count as u64, "log entry", "log entries")
            ),
            None => text,
        }
    })?;
    Ok(if outcome.report.failure.is_some() { exit::FAILURE } else { exit::SUCCESS })
}

/// Describes the result of a drill. The text follows the service's name.
pub(super) fn describe(report: &DrillReport) -> String {
    let DrillReport { seq, age_ms, bytes_fetched, gather_ms, restore_ms, answer_ms, failure, .. } = report;
    if let Some(why) = failure {
        return format!("would NOT resume from snapshot {seq}: {why}");
    }
    let fetched = match bytes_fetched {
        0 => String::new(),
        bytes => format!("{} fetched in {}, ", text::bytes(*bytes), text::millis(*gather_ms)),
    };
    let answered = match answer_ms {
        Some(ms) => format!("first response after {}", text::millis(*ms)),
        None => "and kept running (not checked: it has no probe)".to_owned(),
    };
    format!(
        "would continue from snapshot {seq}, which was {} old: {fetched}restored in {}, {answered}",
        text::millis(*age_ms),
        text::millis(*restore_ms),
    )
}
