//! Chooses the archived snapshots to recover.

use std::collections::BTreeMap;

use jiff::Zoned;
use sustain_archive::internal::{Archived, Series};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::quoted;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::limits::PREFIX_DIGITS_MIN;

use crate::output::Output;
use crate::snapshot_name::time;

/// A snapshot, and the series that has it.
#[derive(Clone, Copy)]
pub(super) struct Choice<'a> {
    pub(super) series: &'a Series<'a>,
    pub(super) snapshot: SnapshotId,
}

/// Resolves the names. Without any, chooses the latest snapshot of each service that was not deleted.
pub(super) fn choose<'a>(
    all: &'a [Series<'a>],
    names: &[String],
    output: &Output,
) -> Result<Vec<Choice<'a>>, Failure> {
    let mut chosen: Vec<Choice<'a>> = Vec::new();
    for name in names {
        let choice = resolve(all, name.trim())?;
        let service = &choice.series.name.service;
        if chosen.iter().any(|other| other.series.name.service == *service) {
            return Err(Failure::new(exit::USAGE, format!("--snapshot names {service} more than once")));
        }
        chosen.push(choice);
    }
    if names.is_empty() {
        for series in all {
            series.check_summary().map_err(|error| {
                Failure::from(error)
                    .with_hint("name the snapshots with --snapshot; `snapctl archive ls` lists them")
            })?;
        }
        for (service, choice) in latest(all) {
            if choice.series.summary.is_some_and(|summary| summary.is_deleted) {
                output.message(&format!(
                    "note: {service} was deleted; `--snapshot {service}@latest` recovers it"
                ));
            } else {
                chosen.push(choice);
            }
        }
    }
    if chosen.is_empty() {
        return Err(not_found("the archive has no snapshot to recover".to_owned()));
    }
    Ok(chosen)
}

/// The latest snapshot of each service. Of several services with one name, the one that was archived last counts.
fn latest<'a>(all: &'a [Series<'a>]) -> BTreeMap<&'a ServiceName, Choice<'a>> {
    let mut sorted: Vec<&Series<'a>> = all.iter().collect();
    sorted.sort_by_key(|it| {
        it.summary.map(|summary| summary.began_ms).or_else(|| Some(it.snapshots().pop()?.time_ms))
    });
    let mut latest = BTreeMap::new();
    for series in sorted {
        if let Some(snapshot) = series.latest() {
            latest.insert(&series.name.service, Choice { series, snapshot });
        }
    }
    latest
}

/// Resolves a name with the forms and the precedence that it has in a store.
fn resolve<'a>(all: &'a [Series<'a>], name: &str) -> Result<Choice<'a>, Failure> {
    let missing = || not_found(format!("the archive has no snapshot {}", quoted(name)));
    let alone = name.strip_suffix("@latest").unwrap_or(name);
    if let Some((_, choice)) = latest(all).into_iter().find(|(service, _)| service.as_str() == alone) {
        return Ok(choice);
    }
    let (service, when) = name.split_once('@').unwrap_or(("", name));
    let mut newest_first: Vec<(Archived, Choice<'a>)> = Vec::new();
    for series in all.iter().filter(|it| service.is_empty() || it.name.service.as_str() == service) {
        for archived in series.snapshots() {
            let choice = Choice { series, snapshot: archived.snapshot };
            newest_first.push((archived, choice));
        }
    }
    newest_first.sort_by_key(|(archived, _)| std::cmp::Reverse(archived.time_ms));
    let select = |is_wanted: &dyn Fn(&Archived) -> bool| -> Vec<Choice<'a>> {
        newest_first.iter().filter(|(archived, _)| is_wanted(archived)).map(|(_, choice)| *choice).collect()
    };
    let mut found = select(&|it| it.pins.iter().any(|pin| pin.as_str() == when));
    if found.is_empty() && when.len() >= PREFIX_DIGITS_MIN {
        found = select(&|it| it.snapshot.to_string().starts_with(&when.to_ascii_lowercase()));
    }
    found.dedup_by_key(|choice| choice.snapshot);
    match found[..] {
        [] if service.is_empty() => return Err(missing()),
        [] => {}
        [only] => return Ok(only),
        _ => {
            return Err(Failure::new(
                exit::USAGE,
                format!("{} names several snapshots; give an ID", quoted(name)),
            ));
        }
    }
    if let Some(Ok(count)) = when.strip_prefix('-').map(str::parse::<usize>) {
        return newest_first.get(count).map(|(_, choice)| *choice).ok_or_else(missing);
    }
    let time_ms = time::parse(when, &Zoned::now()).map_err(|why| Failure::new(exit::USAGE, why))?;
    select(&|it| Some(it.time_ms) <= time_ms).first().copied().ok_or_else(missing)
}

fn not_found(message: String) -> Failure {
    Failure::new(exit::NOT_FOUND, message).with_hint("`snapctl archive ls LOCATION` lists the snapshots")
}
