//! Refuses to choose between histories of which either may be the real one.

use jiff::tz::TimeZone;
use sustain_archive::{History, Series};
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::commands::archive::choice::{Catalog, Choice};
use crate::text;

/// Whether a name says which history it means, because it has the snapshot's ID or one of its pins.
fn is_exact(name: &str, Choice { series, snapshot }: Choice<'_>) -> bool {
    let when = match name.split_once('@') {
        Some((_, when)) => when,
        None if name == series.name.service.as_str() => return false,
        None => name,
    };
    let is_pin = series.pins().into_iter().any(|(pinned, _, pin)| pinned == snapshot && pin.as_str() == when);
    is_pin || snapshot.to_string().starts_with(&when.to_ascii_lowercase())
}

/// Checks that a name has not led to the snapshot of a possible rehearsal without saying so.
pub(super) fn check_named<'a>(catalog: &Catalog<'a>, name: &str, choice: Choice<'a>) -> Result<(), Failure> {
    let histories = &choice.series.histories;
    let author = choice.series.position(choice.snapshot).and_then(|it| histories.of_author(it.term.node));
    let is_original = |author: &History| {
        Some(author) != histories.owner()
            && !histories.all().iter().any(|other| author.follows(&other.members))
    };
    if is_exact(name, choice) || author.is_some_and(is_original) {
        return Ok(());
    }
    check(catalog, [choice.series])
}

/// Checks that the owner of each series is known to be the real cluster, and otherwise lists the choices.
pub(super) fn check<'a>(
    catalog: &Catalog<'a>,
    all: impl IntoIterator<Item = &'a Series<'a>>,
) -> Result<(), Failure> {
    let mut lines = Vec::new();
    let mut undoubted = Vec::new();
    for series in all {
        let service = &series.name.service;
        let contenders = catalog.contenders(series);
        if contenders.is_empty() {
            if series.head().is_some_and(|head| !head.is_deleted) {
                undoubted.push(format!(" --snapshot {service}@latest"));
            }
            continue;
        }
        let describe = |history: &History, cluster: &str| {
            let date = text::date(&TimeZone::system(), history.head.began_ms);
            let end = if history.head.is_deleted { ", and then deleted" } else { "" };
            format!(
                "  --snapshot {service}@{}  {cluster}, last written on {date}{end}",
                history.head.latest.short()
            )
        };
        lines.extend(contenders.into_iter().map(|history| describe(history, "an earlier cluster")));
        lines.extend(
            series.histories.owner().map(|owner| describe(owner, "a recovered cluster or a rehearsal")),
        );
    }
    if lines.is_empty() {
        return Ok(());
    }
    let what =
        format!("the archive does not show which of these histories is the real one:\n{}", lines.join("\n"));
    let mut hint = "repeat the command with one of these options for each service".to_owned();
    if !undoubted.is_empty() {
        hint += &format!(", and with{}", undoubted.concat());
    }
    hint += "; `snapctl archive claim` on the recovered cluster settles this for the future";
    Err(Failure::new(exit::USAGE, what).with_hint(hint))
}
