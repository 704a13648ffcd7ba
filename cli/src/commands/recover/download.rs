//! Builds a store from archived snapshots.

use std::path::Path;

use sustain_archive::internal::{ArchiveError, check_key, fetch, fetch_definitions};
use sustain_node::definitions::{RecoveryFile, StoredDefinitions};
use sustain_node::internal::{exit, import_definition};
use sustain_node::operations::Failure;
use sustain_store::internal::adopt_log_format_2;
use sustain_store::{KeySource, Progress, Store, StoreOptions};

use super::choice::Choice;
use super::copy::failed;
use crate::output::Output;
use crate::progress::Bar;

/// Creates a store with these snapshots and their definitions. All keys are checked before any pack is downloaded.
pub(super) fn download(
    chosen: &[Choice<'_>],
    file: &RecoveryFile,
    to: &Path,
    output: &Output,
) -> Result<(), Failure> {
    let options = StoreOptions {
        key: KeySource::Cluster(file.keys().clone()),
        create: true,
        ..StoreOptions::default()
    };
    let store = Store::open(to, options).map_err(|error| Failure::of(&error, error.kind()))?;
    // The new cluster has no older node, and the services' settings may need this format.
    adopt_log_format_2(&store).map_err(failed("write", to))?;
    for choice in chosen {
        for (name, contents) in fetch_definitions(choice.series, choice.snapshot).map_err(explain)? {
            import_definition(to, &name, &contents)?;
        }
    }
    StoredDefinitions::read(to, file.keys().secrets.as_ref())?.unlock(&store);
    for choice in chosen {
        check_key(choice.series, choice.snapshot, &store).map_err(explain)?;
    }
    let bar = Bar::new("downloading", output.is_json());
    let outcome = chosen.iter().try_for_each(|choice| {
        fetch(choice.series, choice.snapshot, &store, &|done, total| {
            bar.show(choice.series.name.service.as_str(), done, total);
            if bar.cancelled() { Err(ArchiveError::Cancelled) } else { Ok(()) }
        })
    });
    bar.finish();
    outcome.map_err(explain)
}

fn explain(error: ArchiveError) -> Failure {
    match error {
        ArchiveError::Cancelled => Failure::new(exit::INTERRUPTED, "interrupted; nothing was changed"),
        ArchiveError::Damaged { .. } => Failure::from(error).with_hint(
            "nothing was changed; `snapctl archive verify LOCATION` lists the affected snapshots, and --snapshot \
             chooses others",
        ),
        error => error.into(),
    }
}
