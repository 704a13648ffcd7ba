//! Logic: derives the sequence of faults from a seed.

use std::fmt;
use std::str::FromStr;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::settings::Settings;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Kill,
    Freeze,
    Restart,
    FullDisk,
    Isolate,
    Split,
    Deaf,
    Mute,
    Flap,
    Move,
    DoubleKill,
    FullThenKill,
    Outage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Primary,
    Standby,
}

/// The nodes that have clients during a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clients {
    PrimarySide,
    OtherSide,
    Everywhere,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) target: Target,
    pub(super) clients: Clients,
    pub(super) seconds: u64,
    /// A delay before the fault, so that it hits any phase of the snapshot interval.
    pub(super) delay_ms: u64,
    /// Selects among the standbys.
    pub(super) standby: usize,
}

const EITHER: &[Target] = &[Target::Primary, Target::Standby];
const KINDS: [(&str, Kind, &[Target]); 13] = [
    ("kill", Kind::Kill, EITHER),
    ("freeze", Kind::Freeze, EITHER),
    ("restart", Kind::Restart, EITHER),
    ("full-disk", Kind::FullDisk, EITHER),
    ("isolate", Kind::Isolate, EITHER),
    ("split", Kind::Split, EITHER),
    ("deaf", Kind::Deaf, EITHER),
    ("mute", Kind::Mute, EITHER),
    ("flap", Kind::Flap, EITHER),
    ("move", Kind::Move, &[Target::Primary]),
    ("double-kill", Kind::DoubleKill, &[Target::Primary]),
    ("full-then-kill", Kind::FullThenKill, &[Target::Primary]),
    ("outage", Kind::Outage, &[Target::Primary]),
];

impl Kind {
    pub(super) fn is_partition(self) -> bool {
        matches!(self, Self::Isolate | Self::Split | Self::Deaf | Self::Mute | Self::Flap)
    }

    fn name(self) -> &'static str {
        KINDS.iter().find(|(_, kind, _)| *kind == self).unwrap().0
    }

    fn name_with(self, target: Target) -> String {
        format!("{}:{target:?}", self.name()).to_lowercase()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} s", self.kind.name_with(self.target), self.seconds)
    }
}

impl FromStr for Clients {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "primary" => Ok(Self::PrimarySide),
            "other" => Ok(Self::OtherSide),
            "both" => Ok(Self::Everywhere),
            _ => Err("expected primary, other or both"),
        }
    }
}

pub(super) fn all_kinds() -> Vec<(Kind, Target)> {
    KINDS.iter().flat_map(|(_, kind, targets)| targets.iter().map(|target| (*kind, *target))).collect()
}

/// Parses a list such as `kill,isolate:standby`.
pub(super) fn parse_kinds(text: &str) -> Result<Vec<(Kind, Target)>, String> {
    let mut kinds = Vec::new();
    for name in text.split(',') {
        let mut matching = all_kinds();
        matching.retain(|(kind, target)| name == kind.name() || name == kind.name_with(*target));
        if matching.is_empty() {
            return Err(format!("unknown fault {name:?}: expected one of {:?}", KINDS.map(|kind| kind.0)));
        }
        kinds.extend(matching);
    }
    Ok(kinds)
}

/// Every kind occurs once before any repeats. In every prefix, at least half of the partitions have clients on one
/// side only.
pub(super) fn schedule(settings: &Settings) -> Vec<Fault> {
    let mut random = StdRng::seed_from_u64(settings.seed);
    let mut placements = [Clients::PrimarySide, Clients::Everywhere, Clients::OtherSide].into_iter().cycle();
    let mut remaining = Vec::new();
    let next = || {
        if remaining.is_empty() {
            remaining.clone_from(&settings.kinds);
            remaining.shuffle(&mut random);
        }
        let (kind, target) = remaining.pop().unwrap();
        let (clients, seconds) = if kind.is_partition() {
            let seconds = *[2, 3, 5, 8, 13, 30].choose(&mut random).unwrap();
            (settings.clients.or(placements.next()).unwrap(), seconds)
        } else {
            (Clients::Everywhere, random.random_range(2..=6_u64))
        };
        let seconds = seconds.clamp(*settings.seconds.start(), *settings.seconds.end());
        let (delay_ms, standby) = (random.random_range(0..1_000), random.random::<u8>().into());
        Fault { kind, target, clients, seconds, delay_ms, standby }
    };
    std::iter::repeat_with(next).take(settings.faults).collect()
}

#[test]
fn a_schedule_is_reproducible_and_covers_every_kind() {
    let of = |seed| schedule(&Settings { seed, ..Settings::default() });
    for seed in 0..100 {
        let faults = of(seed);
        assert!(faults.len() >= 40 && faults == of(seed) && faults != of(seed + 1));
        for kind in all_kinds() {
            assert!(faults.iter().any(|fault| (fault.kind, fault.target) == kind), "{kind:?}");
        }
        let mut one_sided_lead = 0;
        for fault in faults.iter().filter(|fault| fault.kind.is_partition()) {
            one_sided_lead += if fault.clients == Clients::Everywhere { -1 } else { 1 };
            assert!(one_sided_lead >= 0, "seed {seed}");
        }
    }
}

#[test]
fn kinds_are_selected_by_name_and_target() {
    for (kind, target) in all_kinds() {
        assert_eq!(parse_kinds(&kind.name_with(target)), Ok(vec![(kind, target)]));
    }
    assert_eq!(parse_kinds("kill,move").unwrap().len(), 3);
    assert!(["", "kil", "kill,", "move:standby"].iter().all(|text| parse_kinds(text).is_err()));
}
