//! Selectors, the syntax with which users name a snapshot.

use sustain_proto::{ServiceName, SnapshotId};

use crate::error::{Fault, ReadError};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::State;

/// Implements [`Store::resolve`](crate::Store::resolve).
pub(crate) fn resolve(catalog: &Catalog, selector: &str) -> Result<SnapshotId, ReadError> {
    let state = catalog.state();
    match selector.split_once('@') {
        Some((service, which)) => {
            if let Ok(service) = ServiceName::new(service) {
                refuse_if_lost(catalog, &state, &service, selector)?;
            }
            by_age(&state, selector, service, which)
        }
        None => by_id(catalog, &state, selector),
    }
}

/// Fails if a lost manifest may be the service's newest snapshot, so that an older one is not mistaken for it.
pub(crate) fn refuse_if_lost(
    catalog: &Catalog,
    state: &State,
    service: &ServiceName,
    selector: &str,
) -> Result<(), ReadError> {
    match catalog.lost.of_service(state, service).first() {
        None => Ok(()),
        Some(bad) => {
            let reason = format!("{}; it may be {selector}, so select a snapshot by id", bad.reason);
            Err(ReadError::Fault(Fault::damaged(&bad.path, reason)))
        }
    }
}

fn by_age(state: &State, selector: &str, service: &str, which: &str) -> Result<SnapshotId, ReadError> {
    let malformed = |reason| ReadError::Selector { selector: selector.to_owned(), reason };
    let service =
        ServiceName::new(service).map_err(|_| malformed("the text before @ is not a valid service name"))?;
    let back = match (which, which.strip_prefix('-')) {
        ("latest", _) => 0,
        (_, Some(digits)) if digits.bytes().all(|digit| digit.is_ascii_digit()) => {
            digits.parse().map_err(|_| malformed("@ must be followed by latest, -1, -2 and so on"))?
        }
        _ => return Err(malformed("@ must be followed by latest, -1, -2 and so on")),
    };
    let not_found = || ReadError::NotFound { selector: selector.to_owned() };
    // Count damaged snapshots too, so that an older one is not selected in their place. Reading a damaged one reports
    // the damage.
    state.all_of_service(&service).iter().rev().nth(back).map(|snapshot| snapshot.id).ok_or_else(not_found)
}

fn by_id(catalog: &Catalog, state: &State, selector: &str) -> Result<SnapshotId, ReadError> {
    let malformed = |reason| ReadError::Selector { selector: selector.to_owned(), reason };
    if !selector.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return Err(malformed(
            "an id consists of the digits 0-9 and a-f; select a service's snapshot with SERVICE@latest, or look \
             up the id of a pinned one with `snapctl pins`",
        ));
    }
    if selector.len() < limits::PREFIX_DIGITS_MIN {
        return Err(malformed("at least 4 digits are needed"));
    }
    if let Ok(id) = selector.parse::<SnapshotId>() {
        return state.follow(id).map(|snapshot| snapshot.id).ok_or_else(|| catalog.lost.absence(state, id));
    }
    let current = state.snapshots.keys();
    let former = state.aliases.keys().chain(state.snapshots.values().flat_map(|s| s.came_from()));
    let fits = |id: &&SnapshotId| id.to_string().starts_with(selector);
    let mut found: Vec<SnapshotId> =
        current.chain(former).filter(fits).filter_map(|id| state.follow(*id)).map(|s| s.id).collect();
    found.sort_unstable();
    found.dedup();
    match found.as_slice() {
        [] => {
            let absence = catalog.lost.absence_of(state, selector);
            Err(absence.unwrap_or_else(|| ReadError::NotFound { selector: selector.to_owned() }))
        }
        [id] => Ok(*id),
        several => Err(ReadError::Ambiguous { selector: selector.to_owned(), count: several.len() }),
    }
}
