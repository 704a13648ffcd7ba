//! A service's pins and recent releases. Nodes that merge each other's tables agree, whatever the order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sustain_proto::limits::PIN_NAME_BYTES_MAX;
use sustain_proto::{Format, Held, PinName, SnapshotId};

use crate::limits::{PIN_REPORT_BYTES_MAX, SHARED_PINS_MAX};

const FORMAT: Format =
    Format { name: "pin report", magic: *b"SUSq", version: 1, bytes_max: PIN_REPORT_BYTES_MAX };

/// A name for a snapshot. The same name for another snapshot is another pin, so neither can replace the other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pin {
    pub name: PinName,
    pub snapshot: Held,
}

impl Pin {
    /// The name under which a store keeps the pin while another pin has its name.
    pub(crate) fn alias(&self) -> Option<PinName> {
        let Held { term, seq } = self.snapshot;
        let hash = blake3::hash(format!("{} {} {} {seq}", self.name, term.counter, term.nonce).as_bytes());
        let stem: String = self.name.as_str().chars().take(PIN_NAME_BYTES_MAX - 9).collect();
        PinName::new(format!("{stem}-{:.8}", hash.to_hex().as_str())).ok()
    }
}

/// The state of a pin. Of two states, the greater one is the later.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct State {
    /// How often the pin was set again after a release.
    round: u32,
    is_released: bool,
    /// The logical time of the change, which decides what a full table forgets.
    time: u64,
    /// The snapshot's ID when it was pinned, for display.
    pinned_as: Option<SnapshotId>,
}

/// Up to [`SHARED_PINS_MAX`] pins, and as many releases. Forgetting a pin does not release it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Pin, State)>", into = "Vec<(Pin, State)>")]
pub struct PinTable(BTreeMap<Pin, State>);

impl From<Vec<(Pin, State)>> for PinTable {
    fn from(rows: Vec<(Pin, State)>) -> Self {
        let mut table = Self(rows.into_iter().collect());
        table.forget_oldest();
        table
    }
}

impl From<PinTable> for Vec<(Pin, State)> {
    fn from(table: PinTable) -> Self {
        table.0.into_iter().collect()
    }
}

impl PinTable {
    /// All pins, including the released ones.
    pub fn pins(&self) -> impl Iterator<Item = &Pin> {
        self.0.keys()
    }

    /// The pins that are not released, each with the ID that was pinned.
    pub fn set_pins(&self) -> impl Iterator<Item = (&Pin, Option<SnapshotId>)> {
        self.0.iter().filter(|(_, state)| !state.is_released).map(|(pin, state)| (pin, state.pinned_as))
    }

    pub(crate) fn is_set(&self, pin: &Pin) -> bool {
        self.0.get(pin).is_some_and(|state| !state.is_released)
    }

    /// Whether a pin is set now, and was released before.
    pub fn is_set_again(&self, pin: &Pin) -> bool {
        self.0.get(pin).is_some_and(|state| !state.is_released && state.round > 0)
    }

    pub fn is_released(&self, pin: &Pin) -> bool {
        self.0.get(pin).is_some_and(|state| state.is_released)
    }

    /// Sets a pin, unless it is unknown and the table is full.
    pub(super) fn set(&mut self, pin: &Pin, id: SnapshotId) {
        let round = match self.0.get(pin) {
            Some(state) if state.is_released => state.round.saturating_add(1),
            Some(state) if state.pinned_as.is_none() => state.round,
            None if self.set_pins().count() < SHARED_PINS_MAX => 0,
            _ => return,
        };
        self.write(pin, State { round, pinned_as: Some(id), ..State::default() });
    }

    pub fn release(&mut self, pin: &Pin) {
        if let Some(state) = self.0.get(pin).filter(|state| !state.is_released) {
            self.write(pin, State { round: state.round, is_released: true, ..State::default() });
        }
    }

    /// Takes note that a pin was set or released for the first time. Returns whether that is news.
    pub fn record(&mut self, pin: &Pin, is_released: bool) -> bool {
        let state = State { is_released, ..State::default() };
        let is_news = self.0.get(pin).is_none_or(|known| *known < state);
        if is_news {
            self.write(pin, state);
        }
        is_news
    }

    pub fn merge(&mut self, other: &Self) {
        for (pin, theirs) in &other.0 {
            let state = self.0.entry(pin.clone()).or_default();
            *state = *theirs.max(state);
        }
        self.forget_oldest();
    }

    fn write(&mut self, pin: &Pin, state: State) {
        let latest = self.0.values().map(|state| state.time).max().unwrap_or(0);
        self.0.insert(pin.clone(), State { time: latest.saturating_add(1), ..state });
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        let mut rows = Vec::from_iter(std::mem::take(&mut self.0));
        rows.sort_by_key(|(_, state)| Reverse(state.time));
        let (released, set): (Vec<_>, Vec<_>) = rows.into_iter().partition(|(_, state)| state.is_released);
        self.0.extend(released.into_iter().take(SHARED_PINS_MAX));
        self.0.extend(set.into_iter().take(SHARED_PINS_MAX));
    }
}

/// What a node tells others of a service's pins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinReport {
    pub table: PinTable,
    /// The snapshots that the node has and has pinned, with their IDs in its store.
    pub held: Vec<(Held, SnapshotId)>,
}

impl PinReport {
    /// The ID under which the node holds a pinned snapshot.
    pub(crate) fn id_of(&self, snapshot: Held) -> Option<SnapshotId> {
        self.held.iter().find(|(held, _)| *held == snapshot).map(|(_, id)| *id)
    }

    pub fn holds(&self, pin: &Pin) -> bool {
        self.table.is_set(pin) && self.id_of(pin.snapshot).is_some()
    }

    /// The pinned snapshots that the node does not hold.
    pub fn lacking(&self) -> impl Iterator<Item = Held> {
        self.table.set_pins().map(|(pin, _)| pin.snapshot).filter(|snapshot| self.id_of(*snapshot).is_none())
    }

    pub fn encode(&self) -> Vec<u8> {
        // The largest report fits the format.
        sustain_proto::encode(FORMAT, self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        sustain_proto::decode::<Self>(FORMAT, bytes).ok().filter(|it| it.held.len() <= SHARED_PINS_MAX)
    }
}
