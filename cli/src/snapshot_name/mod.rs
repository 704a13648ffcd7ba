//! Prepares the name of a snapshot for the node's resolver, which knows neither the caller's clock nor time zone.

pub(crate) mod time;

use jiff::{Timestamp, ZonedDateTime};
use sustain_node::exit;
use sustain_node::operations::{self, Failure};
use sustain_proto::human::quoted;
use sustain_proto::{PinName, ServiceName};

use crate::target::Selection;

/// The help of an argument that names a snapshot.
pub(crate) const HELP: &str = "Snapshot: an ID or its prefix, a pin, or SERVICE@WHEN. WHEN is one of those, latest, \
    -N for the Nth before the latest, or a time such as '2h ago', 14:30 or '2027-03-01 14:30'";

/// Returns the name with any time in RFC 3339 and UTC.
pub(crate) fn absolute(selection: &Selection, name: &str) -> Result<String, Failure> {
    let name = name.trim();
    let (service, when) = name.split_at(name.find('@').map_or(0, |at| at + 1));
    let Some(time_ms) = time_ms(selection, when)? else { return Ok(name.to_owned()) };
    let time = Timestamp::UNIX_EPOCH + std::time::Duration::from_millis(time_ms);
    Ok(format!("{service}{time}"))
}

/// Returns the time that the text stands for, if any, in milliseconds since 1970.
pub(crate) fn time_ms(selection: &Selection, when: &str) -> Result<Option<u64>, Failure> {
    let parsed = time::parse(when, &ZonedDateTime::now());
    // A date is also a valid name for a pin, which takes precedence.
    if parsed == Ok(None) || is_pin(selection, when) {
        return Ok(None);
    }
    parsed.map_err(|why| {
        Failure::new(exit::USAGE, why)
            .with_hint("give a time such as '10m ago', 14:30, '2027-03-01 14:30' or 2027-03-01T13:30:00Z")
    })
}

fn is_pin(selection: &Selection, text: &str) -> bool {
    let Ok(name) = PinName::new(text) else { return false };
    let Ok(store) = selection.readable_store() else { return false };
    store.pins().is_ok_and(|pins| pins.iter().any(|pin| pin.name == name))
}

/// Splits a name into the service and the rest, for the commands in which a service alone means its latest snapshot.
pub(crate) fn with_service(selection: &Selection, name: &str) -> Result<(ServiceName, String), Failure> {
    let name = absolute(selection, name)?;
    let (service, when) = match name.split_once('@') {
        Some(parts) => parts,
        None => match service_of_snapshot(selection, &name) {
            Some(service) => return Ok((service, name)),
            None => (name.as_str(), "latest"),
        },
    };
    match ServiceName::new(service) {
        Ok(service) => Ok((service, when.to_owned())),
        Err(error) => Err(Failure::new(
            exit::USAGE,
            format!("{} is not a stored snapshot or a valid service name: {error}", quoted(service)),
        )
        .with_hint("name a snapshot like web@latest; `snapctl log SERVICE` lists them")),
    }
}

/// The service of the stored snapshot with this ID or pin, unless the word is itself the name of a service.
fn service_of_snapshot(selection: &Selection, word: &str) -> Option<ServiceName> {
    let store = selection.readable_store().ok()?;
    if store.services().ok()?.iter().any(|service| service.as_str() == word) {
        return None;
    }
    let (manifest, _) = store.manifest(operations::resolve(&store, word).ok()?).ok()?;
    Some(manifest.service)
}
