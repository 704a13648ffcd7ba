//! Histories that the verdict must accept or reject. Node 0 is the primary; faults last from 100 to 200 ms.

use std::collections::BTreeSet;

use super::Violation::{self, *};
use super::{Case, Verdict};
use crate::faults::history::{Injection, Observation, Report, Write};

fn acknowledged(node: u8, sent_ms: u64) -> Write {
    Write { node, sent_ms, acknowledged_ms: Some(sent_ms + 1), durable: false }
}

fn durable(node: u8, sent_ms: u64) -> Write {
    Write { durable: true, ..acknowledged(node, sent_ms) }
}

fn unanswered(node: u8, sent_ms: u64) -> Write {
    Write { acknowledged_ms: None, ..acknowledged(node, sent_ms) }
}

fn kill(nodes: &[u8]) -> Injection {
    Injection { clients: vec![0, 1, 2, 3], at_ms: 100, killed: nodes.to_vec(), ..Injection::default() }
}

fn isolate_primary(clients: &[u8]) -> Injection {
    Injection { clients: clients.to_vec(), side: vec![0], cuts_ms: vec![100..160, 180..200], ..kill(&[]) }
}

fn quiet(running: &[usize]) -> Observation {
    Observation { running: running.to_vec(), retained: Vec::new(), reports: vec![Report::default(); 4] }
}

fn conflict(running: &[usize], retained: &[usize]) -> Observation {
    let reports = vec![Report { conflicts: 1, alerts: true }; 4];
    Observation { running: running.to_vec(), retained: vec![retained.to_vec()], reports }
}

#[track_caller]
fn expect(writes: &[Write], fault: &Injection, seen: &Observation, violations: &[Violation]) -> Verdict {
    let verdict = Case { writes, counted: &BTreeSet::new(), fault, tolerance: 1 }.judge(seen);
    assert_eq!(verdict.violations.keys().copied().collect::<Vec<_>>(), violations);
    verdict
}

#[test]
fn a_failed_primary_may_lose_only_its_last_writes() {
    let writes = [durable(1, 10), acknowledged(1, 90), unanswered(1, 99), acknowledged(1, 150)];
    for fault in [kill(&[0]), Injection { frozen: Some(0), ..kill(&[]) }] {
        expect(&writes, &fault, &quiet(&[0, 1, 2, 3]), &[]);
        assert_eq!(expect(&writes, &fault, &quiet(&[0, 3]), &[]).missing, [1]);
        assert_eq!(expect(&writes, &fault, &quiet(&[3]), &[DurableLost]).durable_lost, 1);
        expect(&writes, &fault, &quiet(&[0, 1]), &[NotReported]);
    }
}

#[test]
fn a_primary_that_keeps_its_clients_loses_nothing() {
    for fault in [kill(&[]), kill(&[2]), isolate_primary(&[0])] {
        expect(&[acknowledged(0, 90)], &fault, &quiet(&[]), &[AcknowledgedLost]);
        expect(&[acknowledged(0, 90)], &fault, &conflict(&[0], &[]), &[NeedlessConflict]);
    }
}

#[test]
fn an_excused_write_must_be_retained_and_reported_by_every_node() {
    let (writes, fault) = ([acknowledged(0, 150), durable(1, 150)], isolate_primary(&[0, 1]));
    let verdict = expect(&writes, &fault, &conflict(&[0], &[1]), &[]);
    assert_eq!((verdict.durable_excused, verdict.durable_lost), (1, 0));
    assert_eq!(expect(&writes, &fault, &conflict(&[0], &[]), &[NotRetained]).durable_lost, 1);
    assert_eq!(expect(&writes, &fault, &quiet(&[0]), &[NotReported]).durable_lost, 1);
    for report in [Report::default(), Report { conflicts: 1, alerts: false }] {
        for mut seen in [conflict(&[0], &[1]), conflict(&[0, 1], &[])] {
            seen.reports[3] = report;
            expect(&writes, &fault, &seen, &[NotReported]);
        }
    }
}

#[test]
fn a_reported_conflict_is_no_excuse_unless_both_sides_answered_while_cut_off() {
    let outside_the_cuts = [50, 170, 250].map(|sent_ms| acknowledged(0, sent_ms));
    for other in outside_the_cuts.into_iter().chain([unanswered(0, 150), acknowledged(2, 150)]) {
        let (writes, fault) = ([other, durable(1, 150)], isolate_primary(&[0, 1, 2]));
        expect(&writes, &fault, &conflict(&[0], &[1]), &[DurableLost]);
        expect(&writes, &fault, &conflict(&[0, 1], &[]), &[]);
    }
}

#[test]
fn a_rollback_is_excused_only_beyond_the_tolerance() {
    let writes = [durable(1, 50)];
    expect(&writes, &kill(&[0, 1]), &conflict(&[], &[0]), &[DurableLost]);
    expect(&writes, &kill(&[0, 1, 2]), &conflict(&[], &[0]), &[]);
    expect(&writes, &kill(&[0, 1, 2]), &quiet(&[]), &[NotReported]);
}

#[test]
fn invented_and_repeated_values_are_rejected() {
    expect(&[durable(1, 50)], &kill(&[0]), &quiet(&[0, 0, 1]), &[NeverWritten, Duplicated]);
}

#[test]
fn a_loss_is_counted_once() {
    let writes = &[durable(1, 50), durable(1, 60)];
    let case = Case { writes, counted: &BTreeSet::from([0]), fault: &kill(&[0]), tolerance: 1 };
    assert_eq!(case.judge(&quiet(&[])).missing, [1]);
}
