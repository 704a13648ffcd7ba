//! Nodes that pin, unpin and merge their tables, with stores in memory.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sustain_proto::{Held, NodeId, PinName, SnapshotId, Term};

use super::*;
use crate::limits::SHARED_PINS_MAX;

fn name(text: &str) -> PinName {
    text.parse().unwrap()
}

fn held(number: u8) -> Held {
    let term = Term { counter: u64::MAX, node: NodeId::from_bytes([1; 32]), nonce: u64::MAX };
    Held { term, seq: (1 << 63) + u64::from(number) }
}

struct Node {
    mirror: Mirror,
    stock: Stock,
}

impl Node {
    fn new() -> Self {
        let snapshots =
            (0..=255).map(|number| (held(number), SnapshotId::from_bytes([number; 32]))).collect();
        Self { mirror: Mirror::default(), stock: Stock { snapshots, ..Stock::default() } }
    }

    fn check(&mut self) {
        self.mirror.observe(&self.stock, true);
        let wanted: BTreeSet<Held> = self.mirror.table.set_pins().map(|(pin, _)| pin.snapshot).collect();
        let mut pins = self.stock.pins.clone();
        self.mirror.apply(&self.stock, |edit| {
            match edit {
                Edit::Pin(name, id) => assert!(pins.insert(name.clone(), held(id.as_bytes()[0])).is_none()),
                Edit::Unpin(name) => {
                    let snapshot = pins.remove(name).unwrap();
                    let is_kept = pins.values().any(|it| *it == snapshot);
                    assert!(is_kept || !wanted.contains(&snapshot), "a snapshot is unprotected for a moment");
                }
            }
            true
        });
        self.stock.pins = pins;
    }

    fn pin(&mut self, text: &str, number: u8) {
        self.stock.pins.entry(name(text)).or_insert(held(number));
        self.check();
    }

    fn unpin(&mut self, text: &str) {
        self.stock.pins.remove(&name(text));
        self.check();
    }

    fn message(&self) -> Vec<u8> {
        self.mirror.report(&self.stock).encode()
    }

    fn hear(&mut self, message: &[u8]) {
        self.mirror.table.merge(&PinReport::decode(message).unwrap().table);
        self.check();
    }
}

#[test]
fn a_name_is_reused_and_late_messages_change_nothing() {
    let mut one = Node::new();
    let mut other = Node::new();
    let mut late = Vec::new();
    for number in [2, 2, 1, 2] {
        one.unpin("kept");
        late.push(one.message());
        one.pin("kept", number);
        late.push(one.message());
        for message in late.iter().rev() {
            other.hear(message);
            assert_eq!(other.stock.pins, [(name("kept"), held(number))].into());
        }
    }
}

#[test]
fn concurrent_pins_of_one_name_keep_both_snapshots() {
    let mut one = Node::new();
    let mut other = Node::new();
    one.pin("kept", 1);
    other.pin("kept", 2);
    one.hear(&other.message());
    other.hear(&one.message());
    let alias = Pin { name: name("kept"), snapshot: held(1) }.alias().unwrap();
    assert_eq!(one.stock.pins, [(name("kept"), held(2)), (alias.clone(), held(1))].into());
    assert_eq!(one.stock.pins, other.stock.pins);
    other.unpin(alias.as_str());
    one.hear(&other.message());
    assert_eq!(one.stock.pins, [(name("kept"), held(2))].into());
}

#[test]
fn a_pin_has_an_alias_while_another_service_uses_its_name() {
    let mut one = Node::new();
    let mut other = Node::new();
    one.pin("kept", 1);
    other.stock.taken.insert(name("kept"));
    other.hear(&one.message());
    assert!(other.stock.pins.len() == 1 && other.stock.pins != one.stock.pins);
    other.stock.taken.clear();
    other.check();
    assert_eq!(other.stock.pins, one.stock.pins);
}

#[test]
fn a_full_table_fits_a_message_and_unpins_nothing() {
    let mut one = Node::new();
    for letter in ["a", "b", "c"] {
        one.stock.pins =
            (0..200).map(|number| (name(&format!("{letter}{number:062}")), held(number))).collect();
        one.check();
    }
    let mut other = Node::new();
    other.pin("kept", 255);
    other.hear(&one.message());
    one.hear(&other.message());
    assert_eq!(other.mirror.table.pins().count(), 2 * SHARED_PINS_MAX);
    assert_eq!((one.stock.pins.len(), other.stock.pins.len()), (200, SHARED_PINS_MAX + 1));
}

#[test]
fn nodes_agree_after_random_commands_and_messages() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut below = |end: usize| random.next_u32() as usize % end;
        let mut nodes = [Node::new(), Node::new(), Node::new()];
        let mut messages = vec![nodes[0].message()];
        for _ in 0..40 {
            let node = &mut nodes[below(3)];
            match below(3) {
                0 => node.pin(["a", "b"][below(2)], below(4) as u8),
                1 => node.unpin(["a", "b"][below(2)]),
                _ => node.hear(&messages[below(messages.len())]),
            }
            messages.push(node.message());
            let mut damaged = node.message();
            let at = below(damaged.len());
            damaged[at] ^= 1 << below(8);
            fuzzing::report(&damaged);
        }
        for from in 0..4 {
            let message = nodes[from % 3].message();
            nodes[(from + 1) % 3].hear(&message);
        }
        for node in &nodes {
            assert_eq!(node.mirror, nodes[0].mirror, "seed {seed}");
            assert_eq!(node.stock.pins.len(), node.mirror.table.set_pins().count(), "seed {seed}");
        }
    }
}

/// One pin is released in its third round, and another is stored under its alias.
fn sample_mirror() -> Mirror {
    let term = Term { counter: 3, node: NodeId::from_bytes([0x11; 32]), nonce: 300 };
    let released = Pin { name: name("gone"), snapshot: Held { term, seq: 41 } };
    let kept = Pin { name: name("kept"), snapshot: Held { term, seq: 42 } };
    let mut mirror = Mirror::default();
    for _ in 0..3 {
        mirror.table.set(&released, SnapshotId::from_bytes([0x22; 32]));
        mirror.table.release(&released);
    }
    mirror.table.set(&kept, SnapshotId::from_bytes([0x33; 32]));
    mirror.stored.insert(kept.alias().unwrap(), kept);
    mirror
}

#[test]
fn the_file_is_frozen() {
    crate::frozen::assert_values(
        "pins-file",
        &[sample_mirror()],
        |mirror| serde_json::to_vec(mirror).unwrap(),
        |bytes| serde_json::from_slice(bytes).unwrap(),
    );
}

#[test]
fn the_report_of_a_release_is_frozen() {
    let report = PinReport { table: sample_mirror().table, held: Vec::new() };
    crate::frozen::assert_values("pin-release", &[report], PinReport::encode, |bytes| {
        PinReport::decode(bytes).unwrap()
    });
}
