//! Logic: what the clients sent and were told, and whether the service's contents agree with it.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::AddAssign;

use serde::Serialize;

use crate::faults::testbed::Testbed;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Postgres,
    Smtp,
    Sqlite,
}

impl Protocol {
    /// The protocols of a testbed's clients.
    pub(super) fn of(bed: &Testbed) -> &'static [Self] {
        if bed.is_disk_mode() {
            &[Self::Postgres, Self::Smtp, Self::Sqlite]
        } else {
            &[Self::Postgres, Self::Smtp]
        }
    }
}

/// One attempt to write. Its index in the ledger is the value written, so values are unique.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) protocol: Protocol,
    /// The node that the client was connected to.
    pub(super) node: u8,
    pub(super) is_acknowledged: bool,
    /// Whether any client has read the value.
    is_read: bool,
    is_lost: bool,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) entries: Vec<Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    Lost,
    NeverWritten,
    Duplicated,
}

/// A broken rule, with the values concerned.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Finding(Rule, Protocol, Vec<usize>);

impl Finding {
    pub(super) fn is_loss_of(&self, protocol: Protocol) -> bool {
        (self.0, self.1) == (Rule::Lost, protocol)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(rule, protocol, values) = self;
        let first = &values[..values.len().min(5)];
        write!(f, "{rule:?}: {} values of {protocol:?}, starting with {first:?}", values.len())
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Tally {
    acknowledged: usize,
    acknowledged_mail: usize,
    read_unacknowledged: usize,
    pub(super) acknowledged_lost: usize,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.acknowledged += other.acknowledged;
        self.acknowledged_mail += other.acknowledged_mail;
        self.read_unacknowledged += other.read_unacknowledged;
        self.acknowledged_lost += other.acknowledged_lost;
    }
}

impl Ledger {
    /// Records an attempt, and returns its value.
    pub(super) fn begin(&mut self, protocol: Protocol, node: u8) -> usize {
        self.entries.push(Entry { protocol, node, is_acknowledged: false, is_read: false, is_lost: false });
        self.entries.len() - 1
    }

    /// Records that a client has seen these values. [`Self::judge`] reports those that nobody wrote.
    pub(super) fn record_read(&mut self, values: &[usize]) {
        for value in values {
            if let Some(entry) = self.entries.get_mut(*value) {
                entry.is_read = true;
            }
        }
    }

    /// The values that every read from now on must return, except those already counted as lost.
    pub(super) fn told(&self, protocol: Protocol) -> BTreeSet<usize> {
        self.told_from(protocol, 0)
    }

    pub(super) fn told_from(&self, protocol: Protocol, oldest: usize) -> BTreeSet<usize> {
        let is_told =
            |it: &Entry| it.protocol == protocol && (it.is_acknowledged || it.is_read) && !it.is_lost;
        (oldest..self.entries.len()).filter(|value| is_told(&self.entries[*value])).collect()
    }

    /// Compares a complete read with what had been told before it began.
    pub(super) fn judge(
        &mut self,
        protocol: Protocol,
        told: &BTreeSet<usize>,
        read: &[usize],
    ) -> Vec<Finding> {
        let mut present = BTreeSet::new();
        let duplicated = read.iter().copied().filter(|value| !present.insert(*value)).collect();
        let is_foreign = |value: &usize| self.entries.get(*value).is_none_or(|it| it.protocol != protocol);
        let foreign = present.iter().copied().filter(is_foreign).collect();
        let lost: Vec<usize> = told.difference(&present).copied().collect();
        lost.iter().for_each(|value| self.entries[*value].is_lost = true);
        self.record_read(read);
        let all = [(Rule::Lost, lost), (Rule::NeverWritten, foreign), (Rule::Duplicated, duplicated)];
        all.into_iter().filter(|it| !it.1.is_empty()).map(|it| Finding(it.0, protocol, it.1)).collect()
    }

    pub(super) fn tally(&self) -> Tally {
        let count = |test: fn(&&Entry) -> bool| self.entries.iter().filter(test).count();
        Tally {
            acknowledged: count(|it| it.is_acknowledged),
            acknowledged_mail: count(|it| it.is_acknowledged && it.protocol == Protocol::Smtp),
            read_unacknowledged: count(|it| it.is_read && !it.is_acknowledged),
            acknowledged_lost: count(|it| it.is_lost),
        }
    }
}

#[test]
fn a_write_must_stay_once_it_was_acknowledged_or_read() {
    let (mut ledger, protocol) = (Ledger::default(), Protocol::Postgres);
    let [acknowledged, read, unanswered] = [0, 1, 2].map(|node| ledger.begin(protocol, node));
    let mail = ledger.begin(Protocol::Smtp, 0);
    ledger.entries[acknowledged].is_acknowledged = true;
    ledger.record_read(&[read]);
    let mut judge = |values: &[usize]| ledger.judge(protocol, &ledger.told(protocol), values);
    let finding = |rule, values: &[usize]| Finding(rule, protocol, values.to_vec());
    assert_eq!(judge(&[]), [finding(Rule::Lost, &[acknowledged, read])]);
    assert_eq!(judge(&[unanswered]), []);
    let expected = [
        finding(Rule::Lost, &[unanswered]),
        finding(Rule::NeverWritten, &[mail, 9]),
        finding(Rule::Duplicated, &[9]),
    ];
    assert_eq!(judge(&[mail, 9, 9]), expected);
    assert_eq!(ledger.tally().acknowledged_lost, 3);
}
