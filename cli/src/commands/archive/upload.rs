//! `snapctl archive run`: has the node upload now.

use sustain_node::internal::{ArchiveCall, ArchiveOutcome, exit, routes};
use sustain_node::operations::Failure;
use sustain_store::Progress;

use crate::output::Output;
use crate::progress::Bar;
use crate::target::Selection;
use crate::text;

pub(super) fn run(selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let outcome = upload(&ArchiveCall::default(), selection, output)?;
    output.result(&outcome, describe)?;
    Ok(match outcome.failed.values().next() {
        None => exit::SUCCESS,
        Some(failure) if outcome.uploaded.is_empty() => failure.exit_code,
        Some(_) => exit::PARTIAL,
    })
}

/// Waits for an upload, shows its progress, and reports the services that have failed.
pub(super) fn upload(
    call: &ArchiveCall,
    selection: &Selection,
    output: &Output,
) -> Result<ArchiveOutcome, Failure> {
    let bar = Bar::new("uploading", output.is_json());
    let outcome =
        selection.client()?.post_with_progress(routes::RUN_ARCHIVE, call, routes::ARCHIVE, |report| {
            if bar.cancelled() {
                return Err(Failure::new(
                    exit::INTERRUPTED,
                    "interrupted; the node continues any upload that it has begun",
                ));
            }
            if let Some(sending) = report.and_then(|report| report.sending) {
                bar.show(sending.service.as_str(), sending.bytes_done, sending.bytes_total);
            }
            Ok(())
        });
    bar.finish();
    let outcome = outcome?;
    for (service, failure) in &outcome.failed {
        output.report(&Failure { error: format!("{service}: {}", failure.error), ..failure.clone() });
    }
    Ok(outcome)
}

fn describe(outcome: &ArchiveOutcome) -> String {
    if outcome.uploaded.is_empty() {
        return "no upload was completed".to_owned();
    }
    let mut rows =
        vec![["service", "latest", "sent", "snapshots", "pruned", "size"].map(str::to_owned).to_vec()];
    for uploaded in &outcome.uploaded {
        rows.push(vec![
            uploaded.service.to_string(),
            uploaded.latest.short(),
            text::bytes(uploaded.sent_bytes),
            uploaded.snapshots.to_string(),
            uploaded.pruned.to_string(),
            text::bytes(uploaded.stored_bytes),
        ]);
    }
    text::table(&rows)
}
