//! Finds what an operator tells `archive prune` to remove, and refuses whatever a recovery may need.

use sustain_archive::{ArchiveError, Namesake, Prune, Series, SeriesName, verify_snapshot};
use sustain_node::config::Config;
use sustain_node::definitions::{GRACE_MS, ServiceId, State};
use sustain_node::operations::Failure;
use sustain_node::{clock, exit};
use sustain_proto::SnapshotId;
use sustain_proto::human::quoted;
use sustain_store::limits::PREFIX_DIGITS_MIN;

use super::access::own_nodes;
use super::choice::namesake;
use crate::commands::key::stored;
use crate::output::Output;
use crate::progress::Bar;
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

/// Finds a series by its directory. Fails unless the records show that its service is gone for good, or was replaced.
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
    let is_purged = match selection.config_if_any()? {
        Some(config) => is_purged_at(&config, series)?,
        None => false,
    };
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
        if !is_purged && clock::wall_ms().saturating_sub(series.written_ms) < GRACE_MS {
            return Err(Failure::new(exit::USAGE, format!("the service in {name} may still be undeleted"))
                .with_hint(
                    "wait until seven days after its deletion, or purge it and run this command on a node",
                ));
        }
        Ok((series, Prune::Deleted))
    } else if let Some(successor) = successor(series, all) {
        if !successor.condition.has_recovery_file {
            let what =
                format!("no recovery file is known to unlock {}, which replaces {name}", successor.name);
            return Err(Failure::new(exit::USAGE, what).with_hint(
                "run `snapctl key export --recovery --to FILE` and `snapctl archive run` on a node",
            ));
        }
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

/// Whether the cluster of a node is the only one that has written to a series, and has purged its service. Fails if the
/// node has that service, or cannot tell. The archive learns of an undeletion only later.
///
/// This reads the node's files, so it does not matter whether the daemon answers.
fn is_purged_at(config: &Config, series: &Series<'_>) -> Result<bool, Failure> {
    let name = &series.name;
    let service = &name.service;
    let is_this = |id: ServiceId| SeriesName::created(service.clone(), id.to_string()) == *name;
    let definitions = stored(config)?;
    let is_damaged = definitions.damaged().iter().any(|file| file.ends_with(name.to_string()));
    if is_damaged || definitions.unreadable().contains(service) {
        return Err(Failure::new(exit::KEY, format!("this node cannot read the definition of {service}"))
            .with_hint("run the command on a node that can run services"));
    }
    match definitions.list().find(|it| it.name == *service && is_this(it.id)).map(|it| it.state) {
        Some(State::Active) => {
            Err(Failure::new(exit::USAGE, format!("the service in {name} exists in this cluster")))
        }
        Some(_) => Err(Failure::new(exit::USAGE, format!("the service in {name} can still be undeleted"))
            .with_hint(format!("`snapctl service delete {service} --purge` makes its deletion final"))),
        None => {
            let own = own_nodes(Some(config));
            let is_own = series.histories.all().iter().all(|history| history.is_of(&own));
            Ok(is_own && definitions.purged(service).any(is_this))
        }
    }
}

/// Finds the series that has replaced this one, if it seems recoverable and cannot be a rehearsal's.
fn successor<'a>(series: &Series<'_>, all: &'a [Series<'a>]) -> Option<&'a Series<'a>> {
    let others: Vec<&Series<'_>> =
        all.iter().filter(|other| other.name.service == series.name.service).collect();
    let namesakes: Vec<Namesake<'_>> = others.iter().map(|other| namesake(other)).collect();
    let successors = others.iter().copied().filter(|other| {
        namesake(other).has_replaced(namesake(series))
            && namesake(other).contenders(&namesakes).is_empty()
            && other.seems_recoverable()
    });
    successors.max_by_key(|other| other.condition.has_recovery_file)
}

/// Downloads and checks the snapshots that `recover` would return after a prune of these series.
pub(super) fn check_kept<'a>(
    prune: Prune,
    affected: &[&'a Series<'a>],
    all: &'a [Series<'a>],
    output: &Output,
) -> Result<(), Failure> {
    for series in affected {
        let kept = match prune {
            Prune::Expired | Prune::Deleted => continue,
            Prune::Snapshot(_) | Prune::Forget(_) => Some(*series),
            Prune::Replaced => successor(series, all),
        };
        let Some((kept, latest)) = kept.and_then(|kept| Some((kept, kept.latest()?))) else {
            let what = format!("no intact snapshot of {} would stay", series.name.service);
            return Err(Failure::new(exit::CORRUPT, what).with_hint("`snapctl archive run` uploads one"));
        };
        let bar = Bar::new("verifying", output.is_json());
        let outcome = verify_snapshot(kept, latest, &bar);
        bar.finish();
        match outcome {
            Ok(()) => {}
            Err(ArchiveError::Cancelled) => return Err(Failure::new(exit::INTERRUPTED, "interrupted")),
            Err(error @ ArchiveError::Damaged { .. }) => {
                let what =
                    format!("the latest snapshot of {} cannot be recovered: {error}", kept.name.service);
                return Err(Failure::new(exit::CORRUPT, what)
                    .with_hint("nothing was removed; run `snapctl archive verify --repair` on a node"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
