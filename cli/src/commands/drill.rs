//! `snapctl drill`: rehearses a takeover.

use clap::Args;
use sustain_node::DrillReport;
use sustain_node::admin::ServiceCall;
use sustain_node::internal::{exit, routes};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Test whether this node could take over a service now
///
/// Restores the newest durable snapshot on this node, isolated from clients and the network, runs the service's probe
/// against it, and stops it. The running service is unaffected. Run this command on a standby. Set `drill-every` in
/// the configuration to drill periodically; `snapctl status` shows the last result.
///
/// Example: snapctl drill mail --config node-2/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DrillArgs {
    /// Service name
    service: ServiceName,
}

pub(crate) fn run(args: DrillArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let service = args.service.clone();
    let report = selection.client()?.post(routes::DRILL, &ServiceCall { service })?;
    output.result(&report, |report| format!("{} {}", args.service, describe(report)))?;
    Ok(if report.failure.is_some() { exit::FAILURE } else { exit::SUCCESS })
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
        "would resume from snapshot {seq}, which was {} old: {fetched}restored in {}, {answered}",
        text::millis(*age_ms),
        text::millis(*restore_ms),
    )
}
