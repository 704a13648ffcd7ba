//! The fuzzing hook for the pins that peers report.

use sustain_proto::{Held, NodeId, PinName, SnapshotId, Term};

use super::table::{Pin, PinReport};

/// Decodes a report, edits its table, and checks that the result can be sent on.
pub fn report(bytes: &[u8]) {
    let Some(mut report) = PinReport::decode(bytes) else { return };
    let original = report.table.clone();
    for (pin, _) in original.set_pins() {
        assert!(pin.alias().is_some());
        report.table.release(pin);
    }
    report.table.merge(&original);
    assert_eq!(PinReport::decode(&report.encode()).map(|it| it.table), Some(report.table));
}

/// A valid input of [`report`].
#[must_use]
pub fn seed() -> Vec<u8> {
    let mut report = PinReport::default();
    let term = Term { counter: 3, node: NodeId::from_bytes([1; 32]), nonce: 300 };
    let snapshot = Held { term, seq: 42 };
    let id = SnapshotId::from_bytes([2; 32]);
    if let Ok(name) = PinName::new("kept") {
        report.table.set(&Pin { name, snapshot }, id);
    }
    report.held.push((snapshot, id));
    report.encode()
}
