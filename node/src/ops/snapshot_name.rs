//! The names by which every command and route accepts a snapshot.
//!
//! A name is `SERVICE@WHEN`, where `WHEN` is `latest`, `-N`, a time, a pin, or an ID or its prefix. A pin or an ID
//! needs no `SERVICE@`, nor does any form in a command that names the service anyway. A time is in RFC 3339 and UTC
//! here: `snapctl` converts the other forms, which depend on the caller's time zone.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use sustain_proto::human::quoted;
use sustain_proto::{Held, PinName, ServiceName, SnapshotId};
use sustain_store::{ReadError, SnapshotInfo, Store};

use crate::clock::millis;
use crate::failure::Failure;
use crate::{exit, limits};

/// The end of the year 9999, after which RFC 3339 has no times.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// What a name stands for.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotName {
    /// The newest snapshot of a service.
    Latest(ServiceName),
    /// The snapshot that is `count` places before the newest.
    Before { service: ServiceName, count: usize },
    /// The newest snapshot of the current branch up to a time.
    At { service: ServiceName, time_ms: u64 },
    /// The snapshot of a pin.
    Pinned(SnapshotId),
    /// An ID or its prefix, with the service that preceded it.
    Id { service: Option<ServiceName>, prefix: String },
}

/// The snapshots among which a time chooses.
#[derive(Clone, Copy)]
pub(crate) enum Branch<'a> {
    /// The newest stored snapshot and its ancestors.
    Newest,
    /// The usable ones among these, from which the running service descends.
    Running(&'a BTreeSet<Held>),
}

impl SnapshotName {
    /// Reads a name. `implied` is the service that the command applies to, if it has one. Blocks.
    pub(crate) fn parse(store: &Store, text: &str, implied: Option<&ServiceName>) -> Result<Self, Failure> {
        let invalid = |why: &str| {
            Failure::new(exit::USAGE, format!("{} does not name a snapshot: {why}", quoted(text)))
                .with_hint(contents_hint(store, Some(text)))
        };
        let mut named = None;
        let mut when = text;
        if let Some((service, rest)) = text.split_once('@') {
            let service = ServiceName::new(service)
                .map_err(|_| invalid("the text before @ is not a valid service name"))?;
            if implied.is_some_and(|implied| *implied != service) {
                return Err(invalid("it belongs to another service"));
            }
            // Unlike the other forms, this one cannot be hidden by a pin of the same name.
            if rest == "latest" {
                return Ok(Self::Latest(service));
            }
            named = Some(service);
            when = rest;
        }
        if let Some(snapshot) = pinned(store, named.as_ref(), when)? {
            return Ok(Self::Pinned(snapshot));
        }
        if is_hexadecimal(when) {
            return Ok(Self::Id { service: named, prefix: when.to_ascii_lowercase() });
        }
        let Some(service) = named.or_else(|| implied.cloned()) else {
            return Err(invalid("it is not an ID or a pin, and does not start with SERVICE@"));
        };
        if when == "latest" {
            return Ok(Self::Latest(service));
        }
        if let Some(Ok(count)) = when.strip_prefix('-').map(str::parse) {
            return Ok(Self::Before { service, count });
        }
        if let Ok(time) = humantime::parse_rfc3339(when) {
            return Ok(Self::At {
                service,
                time_ms: millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()),
            });
        }
        if when.is_empty() || when.starts_with('-') {
            return Err(invalid("expected latest, -N, a time, a pin or an ID"));
        }
        let what = format!("{service} has no snapshot or pin named {}", quoted(when));
        Err(Failure { exit_code: exit::USAGE, ..missing(&service, what) })
    }

    /// Finds the snapshot in a store. Blocks.
    pub(crate) fn find(&self, store: &Store, branch: Branch<'_>) -> Result<SnapshotId, Failure> {
        match self {
            Self::Latest(service) => look_up(store, &format!("{service}@latest")),
            Self::Before { service, count } => look_up(store, &format!("{service}@-{count}")),
            Self::At { service, time_ms } => find_by_time(store, service, *time_ms, branch),
            Self::Pinned(snapshot) => look_up(store, &snapshot.to_string()),
            Self::Id { service: None, prefix } => look_up(store, prefix),
            Self::Id { service: Some(service), prefix } => {
                let snapshot = look_up(store, prefix)?;
                let (manifest, _) =
                    store.manifest(snapshot).map_err(|error| Failure::of(&error, error.kind()))?;
                if manifest.service != *service {
                    let what = format!(
                        "snapshot {} belongs to {}, not to {service}",
                        snapshot.short(),
                        manifest.service
                    );
                    return Err(missing(service, what));
                }
                Ok(snapshot)
            }
        }
    }

    /// The ID or its prefix, unless the name is relative to a branch.
    pub(crate) fn id_prefix(&self) -> Option<String> {
        match self {
            Self::Pinned(snapshot) => Some(snapshot.to_string()),
            Self::Id { prefix, .. } => Some(prefix.clone()),
            Self::Latest(_) | Self::Before { .. } | Self::At { .. } => None,
        }
    }
}

/// Returns the ID or prefix that a name stands for in a command that chooses between branches. Blocks.
pub(crate) fn branch_id(store: &Store, service: &ServiceName, text: &str) -> Result<String, Failure> {
    SnapshotName::parse(store, text, Some(service))?.id_prefix().ok_or_else(|| {
        Failure::new(exit::USAGE, format!("{} does not identify a branch: give an ID or a pin", quoted(text)))
            .with_hint(format!(
                "`snapctl log {service} --graph` shows the branches, and `snapctl pins` the pins"
            ))
    })
}

/// Gives the refusal of a name the exit code of a missing snapshot, for the commands that were released with that code.
pub(crate) fn as_missing(failure: Failure) -> Failure {
    if failure.exit_code == exit::USAGE { Failure { exit_code: exit::NOT_FOUND, ..failure } } else { failure }
}

fn is_hexadecimal(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The snapshot of the pin with this name. A full ID is never taken for a pin.
fn pinned(store: &Store, service: Option<&ServiceName>, name: &str) -> Result<Option<SnapshotId>, Failure> {
    if PinName::new(name).is_err() || name.parse::<SnapshotId>().is_ok() {
        return Ok(None);
    }
    let pins = match store.pins() {
        Ok(pins) => pins,
        // A damaged pin must not prevent a restore by ID.
        Err(_) if is_hexadecimal(name) => return Ok(None),
        Err(error) => return Err(Failure::of(&error, error.kind())),
    };
    let pin =
        pins.iter().find(|pin| pin.name.as_str() == name && service.is_none_or(|it| *it == pin.service));
    Ok(pin.map(|pin| pin.snapshot.unwrap_or(pin.pinned_as)))
}

/// Asks the store's catalog, which knows snapshots by ID and by position.
fn look_up(store: &Store, selector: &str) -> Result<SnapshotId, Failure> {
    store.resolve(selector).map_err(|error| {
        let failure = Failure::of(&error, error.kind());
        match &error {
            ReadError::NotFound { .. } | ReadError::Selector { .. } => {
                failure.with_hint(contents_hint(store, Some(selector)))
            }
            ReadError::Ambiguous { .. } => failure.with_hint("give more digits of the id"),
            _ => failure,
        }
    })
}

fn find_by_time(
    store: &Store,
    service: &ServiceName,
    time_ms: u64,
    branch: Branch<'_>,
) -> Result<SnapshotId, Failure> {
    let candidates = match branch {
        Branch::Newest => {
            // This reports an unknown service, and a lost manifest that may be the newest.
            look_up(store, &format!("{service}@latest"))?;
            newest_branch(store.snapshots_known(service))
        }
        Branch::Running(held) => {
            let usable = store.snapshots_usable(service).into_iter().map(|(info, _)| info);
            usable.filter(|info| held.contains(&Held { term: info.term, seq: info.seq })).collect()
        }
    };
    if let Some(info) = candidates.iter().filter(|info| info.time_ms <= time_ms).max_by_key(|info| info.seq) {
        return Ok(info.id);
    }
    let mut what = format!("no stored snapshot of {service} is that old");
    if let Some(oldest_ms) = candidates.iter().map(|info| info.time_ms).min() {
        let oldest = UNIX_EPOCH + Duration::from_millis(oldest_ms.min(TIME_MS_MAX));
        what += &format!("; the oldest is of {}", humantime::format_rfc3339_millis(oldest));
    }
    Err(missing(service, what))
}

/// Removes the snapshots that a later term has left behind.
///
/// Retention removes whole terms, so ancestry cannot always be proved. A snapshot counts unless its successor's term
/// is known to have branched off before it.
#[must_use]
pub fn newest_branch(oldest_first: Vec<(SnapshotInfo, bool)>) -> Vec<SnapshotInfo> {
    let mut branch: Vec<SnapshotInfo> = Vec::new();
    for (info, _) in oldest_first.into_iter().rev() {
        let is_left_behind = branch.last().is_some_and(|next| {
            next.term != info.term
                && next.origin.is_some_and(|origin| info.term > origin.parent || info.seq > origin.seq)
        });
        if !is_left_behind {
            branch.push(info);
        }
    }
    branch.reverse();
    branch
}

fn missing(service: &ServiceName, what: String) -> Failure {
    Failure::new(exit::NOT_FOUND, what).with_hint(format!(
        "`snapctl log {service}` lists its snapshots, and `snapctl pins` the pins; a time is like '10m ago', 14:30 \
         or '2027-03-01 14:30'"
    ))
}

/// A hint for a service or snapshot that is not in the store.
pub(crate) fn contents_hint(store: &Store, selector: Option<&str>) -> String {
    let services = store.services().unwrap_or_default();
    let asked = selector.map(|selector| selector.split('@').next().unwrap_or_default());
    if let Some(asked) = services.iter().find(|service| Some(service.as_str()) == asked) {
        return format!("`snapctl log {asked}` lists its snapshots; the newest is {asked}@latest");
    }
    let Some(first) = services.first() else {
        return "the store holds no snapshot yet: `snapctl push SERVICE --region NAME=FILE` takes the first one"
            .to_owned();
    };
    let mut names: Vec<&str> =
        services.iter().map(ServiceName::as_str).take(limits::SERVICES_NAMED_MAX).collect();
    if services.len() > names.len() {
        names.push("...");
    }
    let lists = if names.len() == 1 { "lists them" } else { "lists those of one" };
    format!("the store has snapshots of: {}; `snapctl log {first}` {lists}", names.join(", "))
}
