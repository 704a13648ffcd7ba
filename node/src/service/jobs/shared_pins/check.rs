//! Compares the table of pins with the store. All of this blocks.

use sustain_base::error_chain;
use sustain_failover::pins::{Edit, Mirror, Pin, Stock};
use sustain_proto::{Held, PinName, ServiceName};
use sustain_store::{PinError, Store};

use crate::service::command::CheckedPins;

/// Updates the table and the store from each other. A pin that the store has removed is released.
pub(super) fn check(store: &Store, service: &ServiceName, mut mirror: Mirror) -> CheckedPins {
    let stock = read_stock(store, service, &mirror)
        .and_then(|stock| forget_lost(store, service, &stock, &mut mirror).map(|()| stock));
    let stock = match stock {
        Ok(stock) => stock,
        Err(error) => return CheckedPins { mirror, report: None, error: Some(error_chain(&error)) },
    };
    mirror.observe(&stock, store.control_key(service).is_some());
    let mut error = None;
    mirror.apply(&stock, |edit| {
        let outcome = match edit {
            Edit::Pin(name, snapshot) => store.pin(snapshot, name).map(drop),
            Edit::Unpin(name) => store.unpin(name),
        };
        if let Err(cause) = &outcome {
            error = Some(error_chain(cause));
        }
        outcome.is_ok()
    });
    CheckedPins { report: Some(mirror.report(&stock)), mirror, error }
}

/// Forgets that the store had the pins which it lacks without a record of their removal, so that they are set again.
fn forget_lost(
    store: &Store,
    service: &ServiceName,
    stock: &Stock,
    mirror: &mut Mirror,
) -> Result<(), PinError> {
    let is_present = |name: &PinName, pin: &Pin| stock.pins.get(name) == Some(&pin.snapshot);
    if mirror.stored.iter().any(|(name, pin)| !is_present(name, pin)) {
        let removed = store.removed_pins(service)?;
        mirror.stored.retain(|name, pin| is_present(name, pin) || removed.has_at(name, pin.snapshot));
    }
    Ok(())
}

fn read_stock(store: &Store, service: &ServiceName, mirror: &Mirror) -> Result<Stock, PinError> {
    let mut stock = Stock::default();
    let pins = store.pins()?;
    if mirror.table.set_pins().next().is_none() && pins.iter().all(|pin| pin.service != *service) {
        return Ok(stock);
    }
    let usable = store.snapshots_usable(service).into_iter();
    let usable: Vec<_> = usable.map(|(info, _)| (Held { term: info.term, seq: info.seq }, info.id)).collect();
    for pin in pins {
        let current = usable.iter().find(|(_, id)| Some(*id) == pin.snapshot).map(|(held, _)| *held);
        // A pin whose snapshot is damaged, or was rewritten just now, has not been removed.
        let earlier = mirror.stored.get(&pin.name).map(|it| it.snapshot).filter(|it| it.seq == pin.seq);
        match current.or(earlier) {
            Some(snapshot) if pin.service == *service => _ = stock.pins.insert(pin.name, snapshot),
            _ => _ = stock.taken.insert(pin.name),
        }
    }
    stock.snapshots.extend(usable);
    Ok(stock)
}
