//! Opens the snapshot that a command reads, and knows whether that is older than asked for.

use sustain_node::admin::access::{ExportCall, ExportDecoder, ExportEvent, Exported, export_from_store};
use sustain_node::operations::{self, Failure};
use sustain_node::{exit, routes};
use sustain_store::SnapshotReader;

use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::progress::Bar;
use crate::snapshot_name;
use crate::target::{Selection, Target};

pub(crate) struct Opened {
    pub(crate) reader: SnapshotReader,
    /// False if the latest snapshot was asked for, and this one may lack recent writes. The user has been told why.
    pub(crate) is_current: bool,
}

impl Opened {
    /// Opens a snapshot of the store. A node first brings `SERVICE@latest` up to date.
    pub(crate) fn named(name: &str, selection: &Selection, output: &Output) -> Result<Self, Failure> {
        let name = snapshot_name::absolute(selection, name)?;
        let store = selection.readable_store()?;
        match name.strip_suffix("@latest").and_then(|service| service.parse().ok()) {
            Some(service) if selection.store.is_none() => {
                let call = ExportCall::new(service, "latest".to_owned(), Vec::new());
                Self::at(&selection.running_target(output)?, &call, selection, output)
            }
            _ => Ok(Self { reader: operations::open(&store, &name)?, is_current: true }),
        }
    }

    pub(crate) fn at(
        target: &Target,
        call: &ExportCall,
        selection: &Selection,
        output: &Output,
    ) -> Result<Self, Failure> {
        // The store is opened first, to leave a rebase little time to drop the fetched snapshot.
        let store = match target {
            Target::Store(store) => store.clone(),
            Target::Daemon(_) => selection.readable_store()?,
        };
        let exported = fetch(target, call, output)?;
        let reader = operations::open(&store, &exported.snapshot.to_string())?;
        Ok(Self { reader, is_current: is_current(&exported, call, target, selection) })
    }
}

/// Whether a snapshot is as new as the call has asked for. An archive's snapshot is asked for by its ID.
pub(crate) fn is_current(
    exported: &Exported,
    call: &ExportCall,
    target: &Target,
    selection: &Selection,
) -> bool {
    let is_at_stopped_node = matches!(target, Target::Store(_)) && selection.store.is_none();
    exported.warning.is_none() && !(is_at_stopped_node && call.snapshot == "latest")
}

/// The exit code of a command that has done its work.
pub(crate) const fn exit_code(is_whole: bool) -> u8 {
    if is_whole { exit::SUCCESS } else { exit::PARTIAL }
}

/// Chooses the snapshot through an export of no regions. A daemon also completes it in its store.
fn fetch(target: &Target, call: &ExportCall, output: &Output) -> Result<Exported, Failure> {
    // There is nothing to clean up yet, so Ctrl-C keeps its default action.
    let bar = Bar::with_interrupt("fetch", output.is_json(), Interrupt::default());
    let mut opened = None;
    let mut sink = |event, _: &[u8]| {
        match event {
            ExportEvent::Fetching { bytes, bytes_total } => bar.show("fetch", bytes, bytes_total),
            ExportEvent::Skipped { snapshot, reason } => {
                output
                    .message(&format!("warning: skipped the newer snapshot {}: {reason}", snapshot.short()));
            }
            ExportEvent::Opened(exported) => {
                if let Some(warning) = &exported.warning {
                    output.message(&format!("warning: {warning}"));
                }
                opened = Some(exported);
            }
            ExportEvent::Failed(failure) => return Err(failure),
            _ => {}
        }
        Ok(())
    };
    let mut decoder = ExportDecoder::default();
    let outcome = match target {
        Target::Store(store) => export_from_store(store, call, &mut sink),
        Target::Daemon(client) => {
            client.post_streamed(routes::EXPORT, call, |part| decoder.push(part, &mut sink))
        }
    };
    bar.finish();
    outcome?;
    opened.ok_or_else(|| {
        Failure::new(exit::UNREACHABLE, "the daemon ended the request early")
            .with_hint("check that it is running, and run the command again")
    })
}
