//! `snapctl archive run`: has the node upload now.

use sustain_archive::{Rival, Unpruned, Uploaded};
use sustain_node::operations::Failure;
use sustain_node::{ArchiveCall, ArchiveOutcome, exit, routes};
use sustain_store::Progress;

use crate::output::Output;
use crate::progress::Bar;
use crate::target::Selection;
use crate::text;

pub(super) fn run(call: &ArchiveCall, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let outcome = upload(call, selection, output)?;
    output.result(&outcome, describe)?;
    for warning in &outcome.warnings {
        output.message(&format!("warning: {warning}"));
    }
    for uploaded in &outcome.uploaded {
        if is_damaged(uploaded) {
            output.message(&format!("warning: {}: {}", uploaded.service, why_unpruned(Unpruned::Damaged)));
        } else if let Some(unpruned) = uploaded.unpruned {
            output.message(&format!("note: {}: {}", uploaded.service, why_unpruned(unpruned)));
        }
    }
    let report = selection.client()?.get(routes::ARCHIVE)?;
    for archived in report.iter().flat_map(|report| &report.services) {
        if let Some(rival) = archived.rival {
            output.message(&format!("warning: {}: {}", archived.service, describe_rival(rival)));
        }
    }
    Ok(match outcome.failed.values().next() {
        None if outcome.uploaded.iter().any(is_damaged) => exit::CORRUPT,
        None if !outcome.warnings.is_empty() => exit::PARTIAL,
        None => exit::SUCCESS,
        Some(failure) if outcome.uploaded.is_empty() => failure.exit_code,
        Some(_) => exit::PARTIAL,
    })
}

fn is_damaged(uploaded: &Uploaded) -> bool {
    uploaded.damaged_objects > 0 || uploaded.unpruned == Some(Unpruned::Damaged)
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

/// Says why expired snapshots stay, and what removes them.
pub(crate) const fn why_unpruned(unpruned: Unpruned) -> &'static str {
    match unpruned {
        Unpruned::UnknownRetention => {
            "nothing is pruned until `snapctl archive set` is given --keep-last, --keep-hourly or --keep-daily"
        }
        Unpruned::Denied => "this key may not delete, so `snapctl archive prune` must run elsewhere",
        Unpruned::Damaged => {
            "a snapshot is damaged, so nothing is pruned; run `snapctl archive verify --repair`"
        }
    }
}

pub(crate) fn describe_rival(Rival { node, is_owner }: Rival) -> String {
    if is_owner {
        return format!(
            "ANOTHER CLUSTER owns the archive (node {}), so `snapctl recover` returns its state; if this cluster is \
             the real one, run `snapctl archive claim`",
            node.short()
        );
    }
    format!("another cluster also writes there (node {}), so the service may be running twice", node.short())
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
