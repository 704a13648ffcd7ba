//! Finds what an operator tells `archive prune` to remove, and refuses whatever a recovery may need.

use sustain_archive::internal::{Namesake, Prune, Series, SeriesName};
use sustain_node::definitions::State;
use sustain_node::internal::exit;
use sustain_node::operations::Failure;
use sustain_proto::SnapshotId;
use sustain_proto::human::quoted;
use sustain_store::limits::PREFIX_DIGITS_MIN;

use super::choice::namesake;
use crate::commands::service::views;
use crate::target::Selection;

/// Finds the snapshot whose ID begins with `prefix`, which may be a damaged one.
pub(super) fn find_snapshot<'a>(
    all: &'a [Series<'a>],
    prefix: &str,
) -> Result<(&'a Series<'a>, SnapshotId), Failure> {
    let mut found = Vec::new();
    for series in all {
        found.extend(series.snapshots().iter().map(|archived| (series, archived.snapshot)));
        found.extend(series.unreadable_snapshots().into_iter().map(|id| (series, id)));
    }
    found.retain(|(_, id)| id.to_string().starts_with(&prefix.to_ascii_lowercase()));
    if found.len() != 1 || prefix.len() < PREFIX_DIGITS_MIN {
        return Err(Failure::new(
            exit::NOT_FOUND,
            format!("{} is the ID of no single snapshot", quoted(prefix)),
        )
        .with_hint("`snapctl archive ls` lists the IDs"));
    }
    let (series, id) = found[0];
    check_records(series)?;
    if series.is_a_head(id) {
        let what = format!("{} is the latest snapshot of {} in its history", id.short(), series.name.service);
        return Err(Failure::new(exit::USAGE, what).with_hint("`snapctl archive run` uploads a newer one"));
    }
    Ok((series, id))
}

/// Finds a series by its directory. Fails unless the records show that its service was deleted or replaced.
pub(super) fn find_abandoned<'a>(
    all: &'a [Series<'a>],
    directory: &str,
    selection: &Selection,
) -> Result<(&'a Series<'a>, Prune), Failure> {
    let Some(series) = all.iter().find(|it| it.name.to_string() == directory.trim_end_matches('/')) else {
        return Err(Failure::new(
            exit::NOT_FOUND,
            format!("the archive has no directory {}", quoted(directory)),
        )
        .with_hint("`snapctl archive ls` shows the directory of each service"));
    };
    let name = &series.name;
    check_records(series)?;
    if is_active(name, selection) {
        return Err(Failure::new(exit::USAGE, format!("the service in {name} exists in this cluster")));
    }
    if let Some(it) = series.snapshots().iter().find(|it| series.histories.of_author(it.node).is_none()) {
        return Err(Failure::new(
            exit::USAGE,
            format!("{name} has snapshots of a cluster that it does not record"),
        )
        .with_hint(format!(
            "if they are not needed, first run `snapctl archive prune --forget {}`",
            it.node.short()
        )));
    }
    if series.is_deleted() {
        Ok((series, Prune::Deleted))
    } else if has_successor(series, all) {
        Ok((series, Prune::Replaced))
    } else {
        let what =
            format!("the archive has neither a deletion of the service in {name}, nor an intact replacement");
        Err(Failure::new(exit::USAGE, what)
            .with_hint("`snapctl archive run` on one of its nodes records those"))
    }
}

/// Fails if damage hides which clusters depend on a series.
fn check_records(series: &Series<'_>) -> Result<(), Failure> {
    match series.damaged_records.first() {
        Some(record) => Err(Failure::new(exit::CORRUPT, format!("{record} is damaged"))
            .with_hint("`snapctl archive run` on a node replaces it")),
        None => Ok(()),
    }
}

/// Whether a node on this machine has the service of a series. The archive learns of an undeletion only later.
fn is_active(name: &SeriesName, selection: &Selection) -> bool {
    let services = selection.client().and_then(|client| views(&client)).unwrap_or_default();
    let mut definitions = services.into_iter().filter_map(|view| view.definition);
    definitions
        .any(|it| it.state == State::Active && SeriesName::created(it.name, it.id.to_string()) == *name)
}

/// Whether a series has been replaced by one that can be recovered, and that cannot be a rehearsal's.
fn has_successor(series: &Series<'_>, all: &[Series<'_>]) -> bool {
    let others: Vec<&Series<'_>> =
        all.iter().filter(|other| other.name.service == series.name.service).collect();
    let namesakes: Vec<Namesake<'_>> = others.iter().map(|other| namesake(other)).collect();
    others.iter().any(|other| {
        namesake(other).has_replaced(namesake(series))
            && namesake(other).contenders(&namesakes).is_empty()
            && other.seems_recoverable()
    })
}
