//! Chooses among the snapshots of an archive.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::ZonedDateTime;
use jiff::tz::TimeZone;
use sustain_archive::{Archived, History, Members, Namesake, Series};
use sustain_node::operations::Failure;
use sustain_node::{exit, store_for};
use sustain_proto::human::quoted;
use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::ClusterKeys;
use sustain_store::limits::PREFIX_DIGITS_MIN;
use tempfile::TempDir;

use crate::output::Output;
use crate::snapshot_name::time;
use crate::text;

/// A snapshot, and the series that has it.
#[derive(Clone, Copy)]
pub(crate) struct Choice<'a> {
    pub(crate) series: &'a Series<'a>,
    pub(crate) snapshot: SnapshotId,
}

/// Creates a private temporary directory for a store without packs.
pub(crate) fn scratch_directory() -> Result<TempDir, Failure> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("snapctl-").permissions(private).tempdir();
    directory
        .map_err(|error| Failure::new(exit::FAILURE, format!("cannot create a temporary directory: {error}")))
}

/// The series of an archive, as the holder of some keys sees them.
pub(crate) struct Catalog<'a> {
    own: Vec<&'a Series<'a>>,
    /// The series that the keys do not open, and that share no node with those that they do open.
    pub(crate) foreign: Vec<&'a Series<'a>>,
}

impl<'a> Catalog<'a> {
    pub(crate) fn new(all: &'a [Series<'a>], keys: &ClusterKeys) -> Result<Self, Failure> {
        if all.len() == 1 {
            return Ok(Self { own: all.iter().collect(), foreign: Vec::new() });
        }
        let mut opened = Vec::new();
        let mut locked = Vec::new();
        for series in all {
            let Some(latest) = series.latest() else { continue };
            match store_for(scratch_directory()?.path(), keys, series, latest) {
                Ok(_) => opened.extend(series.histories.all()),
                Err(failure) if failure.exit_code == exit::KEY => locked.push(&series.name),
                Err(_) => {}
            }
        }
        // Version 0.2.0 records only one node of a cluster.
        let is_apart = |one: &History, other: &History| {
            !one.is_of(&other.members) && (one.head.branch.is_some() || other.head.branch.is_some())
        };
        let is_foreign = |series: &&Series<'_>| {
            let histories = series.histories.all();
            locked.contains(&&series.name)
                && !opened.is_empty()
                && !histories.is_empty()
                && histories.iter().all(|one| opened.iter().all(|other| is_apart(one, other)))
        };
        let (foreign, own) = all.iter().partition(is_foreign);
        Ok(Self { own, foreign })
    }

    /// The series of each service. Of several with one name, the records say which prevails. Failing that, the one that
    /// was archived last counts, unless its owner is a copy of the cluster that has been displaced in another series.
    pub(crate) fn newest(&self) -> BTreeMap<&'a ServiceName, &'a Series<'a>> {
        let mut copies = Members::new();
        for histories in self.own.iter().map(|series| &series.histories) {
            copies.extend(
                histories.all().iter().filter(|it| histories.is_displaced(it)).flat_map(|it| &it.members),
            );
        }
        let mut sorted = self.own.clone();
        sorted.sort_by_key(|series| {
            let is_copy = series.histories.owner().is_some_and(|owner| owner.is_of(&copies));
            let began_ms = series.head().map(|head| head.began_ms);
            let yields = self.own.iter().any(|other| namesake(other).prevails_over(namesake(series)));
            (!yields, !is_copy, began_ms.or_else(|| Some(series.snapshots().pop()?.time_ms)))
        });
        sorted.into_iter().map(|series| (&series.name.service, series)).collect()
    }

    /// Names the latest snapshot of each other cluster that has written to a series beside its owner, or before it.
    pub(crate) fn warn_of_other_histories(&self, series: &Series<'_>, output: &Output) {
        let service = &series.name.service;
        let namesakes =
            self.own.iter().filter(|other| other.name.service == *service && other.name != series.name);
        let undeleted =
            namesakes.filter_map(|other| other.histories.owner()).filter(|it| !it.head.is_deleted);
        for other in series.histories.all().iter().skip(1).chain(undeleted) {
            output.message(&format!(
                "warning: {service} has another history, last written on {}; `{service}@{}` names its latest snapshot",
                text::date(&TimeZone::system(), other.head.began_ms),
                other.head.latest.short()
            ));
        }
    }

    /// The histories that may be the real one in place of a series' owner, which may be a rehearsal.
    pub(crate) fn contenders(&self, series: &'a Series<'a>) -> Vec<&'a History> {
        let namesakes = self.own.iter().filter(|other| other.name.service == series.name.service);
        namesake(series).contenders(&namesakes.map(|other| namesake(other)).collect::<Vec<_>>())
    }

    /// Lists the snapshots that `list` selects from the series of a service, or of all services, newest first.
    fn newest_first(
        &self,
        service: &str,
        list: fn(&Series<'a>) -> Vec<Archived>,
    ) -> Vec<(Archived, Choice<'a>)> {
        let mut all = Vec::new();
        for series in self.own.iter().filter(|it| service.is_empty() || it.name.service.as_str() == service) {
            for archived in list(series) {
                let choice = Choice { series, snapshot: archived.snapshot };
                all.push((archived, choice));
            }
        }
        all.sort_by_key(|(archived, _)| Reverse(archived.time_ms));
        all
    }

    /// Lists the snapshots of a service that no displaced copy of the cluster has taken, newest first.
    pub(crate) fn main_line(&self, service: &str) -> Vec<(Archived, Choice<'a>)> {
        self.newest_first(service, Series::main_line)
    }

    /// Resolves a name with the forms and the precedence that it has in a store.
    pub(crate) fn resolve(&self, name: &str, output: &Output) -> Result<Choice<'a>, Failure> {
        let missing = || not_found(format!("the archive has no snapshot {}", quoted(name)));
        let alone = name.strip_suffix("@latest").unwrap_or(name);
        if let Some((_, series)) = self.newest().into_iter().find(|(service, _)| service.as_str() == alone) {
            self.warn_of_other_histories(series, output);
            return Ok(Choice { series, snapshot: series.latest().ok_or_else(missing)? });
        }
        let (service, when) = name.split_once('@').unwrap_or(("", name));
        let line = self.main_line(service);
        let all = self.newest_first(service, Series::snapshots);
        let has_pin = |(it, _): &&(Archived, Choice<'a>)| it.pins.iter().any(|pin| pin.as_str() == when);
        let mut found: Vec<Choice<'a>> = line.iter().filter(has_pin).map(|(_, choice)| *choice).collect();
        if found.is_empty() {
            found.extend(all.iter().filter(has_pin).map(|(_, choice)| *choice));
        }
        if found.is_empty() && when.len() >= PREFIX_DIGITS_MIN {
            let prefix = when.to_ascii_lowercase();
            found.extend(
                all.iter().map(|(_, it)| *it).filter(|it| it.snapshot.to_string().starts_with(&prefix)),
            );
        }
        // A rebase gives one snapshot several IDs.
        found.dedup_by_key(|choice| (&choice.series.name.service, choice.series.position(choice.snapshot)));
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
            return line.get(count).map(|(_, choice)| *choice).ok_or_else(missing);
        }
        let time_ms =
            time::parse(when, &ZonedDateTime::now()).map_err(|why| Failure::new(exit::USAGE, why))?;
        line.iter().find(|(it, _)| Some(it.time_ms) <= time_ms).map(|(_, choice)| *choice).ok_or_else(missing)
    }
}

pub(super) fn namesake<'a>(series: &'a Series<'_>) -> Namesake<'a> {
    Namesake { name: &series.name, histories: &series.histories }
}

fn not_found(message: String) -> Failure {
    Failure::new(exit::NOT_FOUND, message).with_hint("`snapctl archive ls LOCATION` lists the snapshots")
}
