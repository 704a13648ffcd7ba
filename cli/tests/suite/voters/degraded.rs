//! Commands on a service that lacks members, and the return of writes whose loss an operator has accepted.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use sustain_testkit::process::output;

use super::on_two_pcs_and_a_witness;
use crate::counter::load::request;
use crate::counter::operator::{DELETION, Operator, POWER, TO_ASYNC, TO_SYNC, UPKEEP};
use crate::counter::{Counter, PORT, SERVICE, SYNC, TIMEOUT};
use crate::fake_vm::{self, Handicap};
use crate::layouts::{WITNESS, join, started};
use crate::recovery::export;
use crate::support::{guest, run_of};

const FRESH: usize = 0;
const STALE: usize = 1;

const REPLACED: usize = 0;
const SUCCESSOR: usize = 1;
const STORAGE: usize = 2;

/// The numbers on the guest's disk: one that the stale PC has missed, and the last write of the other PC.
const MISSED: usize = 1;
const LAST: usize = 2;

/// Longer than a takeover.
const SILENCE: Duration = Duration::from_secs(4);

impl Counter {
    fn operator<'a>(&'a self, nodes: &'a [usize]) -> Operator<'a> {
        Operator { cluster: self, service: SERVICE, nodes }
    }

    /// Writes enough data to make a snapshot due, and waits until the primary has taken one.
    fn take_snapshot(&self, primary: usize) {
        let seq = || self.service(primary)["running_seq"].as_u64();
        let before = seq();
        self.write_bulk_data();
        self.until("a snapshot", || (seq() > before).then_some(()));
    }

    /// Two PCs and a witness, of which one PC is down and has missed more than the witness keeps. There are no periodic
    /// snapshots, so further writes are only in the other PC's log.
    fn with_stale_pc(prepare: impl FnOnce(&Self)) -> Self {
        let mut counter = on_two_pcs_and_a_witness(&[&SYNC[..], &["--interval", "1h"]].concat());
        counter.wait_until_both_pcs_are_safe();
        assert_eq!(counter.primary(), FRESH);
        prepare(&counter);
        counter.kill(STALE);
        counter.write_to_disk(MISSED);
        counter.take_snapshot(FRESH);
        counter.read("/count");
        counter
    }

    /// A primary that was frozen while another PC and a storage-only node continued. Those two are down now. Also
    /// returns their last reply.
    fn with_replaced_primary() -> (Self, (u64, String)) {
        let mut cluster = started(fake_vm::planned(2));
        join(&mut cluster, &["--holder"]);
        let mut counter = Self::on_fake_vm(cluster, &SYNC);
        counter.wait_until_both_pcs_are_safe();
        counter.run(&["move", SERVICE, "node-1"]);
        counter.signal(REPLACED, Signal::STOP);
        // The frozen node must not find the successor's messages when it wakes.
        counter.kill_all(&[SUCCESSOR, STORAGE]);
        counter.restart(SUCCESSOR);
        counter.restart(STORAGE);
        let told = counter.until("a successor", || request(counter.entry(SUCCESSOR), "/count", TIMEOUT));
        counter.try_at(SUCCESSOR, &["pin", &format!("{SERVICE}@latest")]).unwrap();
        counter.kill_all(&[SUCCESSOR, STORAGE]);
        counter.signal(REPLACED, Signal::CONT);
        (counter, told)
    }

    /// Starts a node, and waits until it reports that the service has no primary.
    fn restart_without_primary(&mut self, node: usize) {
        self.restart(node);
        self.until("the problem", || self.service(node)["problem"].is_object().then_some(()));
    }

    fn expect_silence(&self, node: usize) {
        assert_eq!(request(self.entry(node), "/peek", SILENCE), None, "{}", self.logs());
    }

    /// Waits until both PCs call the service safe, which they do not while it has a conflict.
    fn expect_no_conflict(&self) {
        self.wait_until_both_pcs_are_safe();
        for node in [FRESH, STALE] {
            assert_eq!(self.service(node)["conflicts"], json!([]), "{}", self.logs());
        }
    }

    /// Waits for a conflict on a node whose snapshot has this number on its disk, and returns that snapshot.
    fn conflict_with(&self, node: usize, number: usize) -> String {
        self.until("a conflict with the last write", || {
            let conflict = self.service(node)["conflicts"][0].clone();
            let snapshot = conflict["snapshot"].as_str()?;
            let directory = tempfile::tempdir().unwrap();
            let image = directory.path().join("disk.raw");
            self.at(node, &["export", &format!("{SERVICE}@{snapshot}"), "--to", image.to_str().unwrap()])?;
            let has_number = fs::read(image).unwrap()[fake_vm::offset_of(number)] != 0;
            (conflict["kind"] == "conflict" && has_number).then(|| snapshot.to_owned())
        })
    }
}

#[test]
fn no_client_is_served_by_a_stale_pc_whatever_it_and_the_witness_are_told() {
    let mut counter = Counter::with_stale_pc(|_| ());
    let told = counter.read("/count");
    counter.kill(FRESH);
    counter.restart_without_primary(STALE);
    counter.operator(&[STALE, WITNESS]).try_everything();
    assert_eq!(counter.service(STALE)["durability"], "sync");
    // The command changes the setting, and then waits in vain for a primary.
    let switch = "service set SERVICE --durability async --force --accept-data-loss --timeout 1s";
    counter.operator(&[STALE]).run(STALE, switch);
    counter.expect_silence(STALE);
    let service = counter.service(STALE);
    assert_eq!((&service["durability"], &service["leaving_sync"]), (&json!("async"), &json!(true)));

    // The stale PC claims the service for a moment at each of its attempts.
    let began = Instant::now();
    while began.elapsed() < SILENCE {
        for node in [STALE, WITNESS] {
            assert_eq!(counter.at(node, &["remove", "node-1", "--yes"]), None);
        }
    }

    counter.kill_all(&[STALE, WITNESS]);
    counter.restart_without_primary(STALE);
    counter
        .operator(&[STALE])
        .in_turn(&["service take-over SERVICE --yes", "service cold-boot SERVICE --yes"]);
    counter.restart(WITNESS);
    counter.expect_silence(STALE);

    counter.restart(FRESH);
    assert_eq!(counter.read("/peek"), told);
    for node in [FRESH, STALE] {
        counter
            .until("the end of the log", || (counter.service(node)["leaving_sync"] == false).then_some(()));
    }
    // An asynchronous service needs no majority.
    let primary = counter.primary();
    counter.kill_all(&[primary, WITNESS]);
    counter.until("a takeover", || counter.at(1 - primary, &["service", "take-over", SERVICE, "--yes"]));
    assert_eq!(counter.read("/peek"), told);
}

#[test]
fn the_disk_is_kept_whatever_the_only_fresh_pc_is_told() {
    let mut counter = Counter::with_stale_pc(|_| ());
    let operator = counter.operator(&[FRESH, WITNESS]);
    operator.at_once(&[POWER, UPKEEP].concat());
    operator.in_turn(&[TO_ASYNC, DELETION].concat());

    // The stale PC learns of the new mode from the witness.
    counter.kill(FRESH);
    counter.restart(STALE);
    counter.until("the new mode", || (counter.service(STALE)["durability"] == "async").then_some(()));
    assert_eq!(counter.at(STALE, &["service", "take-over", SERVICE, "--yes"]), None);
    counter.expect_silence(STALE);
    counter.restart(FRESH);
    counter.until("the start", || counter.at(FRESH, &["service", "start", SERVICE]));
    counter.read("/peek");
    assert_eq!(counter.tell("list"), format!("{MISSED} ok"));
}

#[test]
fn no_client_is_served_by_a_replaced_primary_or_beside_a_storage_node_without_its_log() {
    let (mut counter, told) = Counter::with_replaced_primary();
    counter.operator(&[REPLACED]).in_turn(TO_ASYNC);
    counter.expect_silence(REPLACED);
    counter.operator(&[REPLACED]).try_everything();
    counter.expect_silence(REPLACED);

    fs::remove_dir_all(counter.config(STORAGE).with_file_name("store").join("logs")).unwrap();
    counter.restart(STORAGE);
    counter.until("the storage node", || counter.status(STORAGE));
    counter.operator(&[REPLACED, STORAGE]).try_everything();
    counter.expect_silence(REPLACED);
    // The command changes the setting, and then waits in vain for a commit.
    counter.operator(&[REPLACED]).run(REPLACED, TO_SYNC);
    assert_eq!(counter.service(REPLACED)["durability"], "sync");
    counter.restart(SUCCESSOR);
    assert_eq!(counter.read("/peek"), told);
    counter.expect_no_conflict();
}

#[test]
fn no_client_is_served_by_a_stale_node_whose_file_was_made_asynchronous() {
    let cluster = fake_vm::planned(3);
    let mut add = run_of(&cluster.programs[0]);
    add.args(["service", "add", SERVICE, "--memory", "128M"]).args(SYNC);
    add.arg(format!("--forward={PORT}:{}", fake_vm::GUEST_PORT));
    // This command asks the real QEMU whether it accepts the kernel.
    add.arg("--kernel").arg(guest().join("vmlinuz"));
    for node in 0..3 {
        add.arg("--config").arg(cluster.config(node));
    }
    output(&mut add).unwrap();
    let mut counter = Counter { cluster: started(cluster), timeout: 2 * TIMEOUT };
    counter.read("/peek");
    counter.wait_for_voters(3);
    counter.kill(STALE);
    let told = counter.read("/count");
    counter.kill_all(&[0, 2]);
    for node in 0..3 {
        let config = fs::read_to_string(counter.config(node)).unwrap();
        fs::write(counter.config(node), config.replace("\"sync\"", "\"async\"")).unwrap();
    }
    counter.restart_without_primary(STALE);
    assert_eq!(counter.service(STALE)["durability"], "async");
    assert_eq!(counter.at(STALE, &["service", "take-over", SERVICE, "--yes"]), None);
    counter.expect_silence(STALE);
    counter.restart(2);
    assert_eq!(counter.read("/peek"), told);

    // A voter without the service in its file must not add a snapshot to it.
    counter.try_at(0, &["service", "rm", SERVICE]).unwrap();
    counter.restart(0);
    counter.until("the voter", || counter.status(0));
    assert_eq!(counter.operator(&[0]).run(0, "push SERVICE --region REGION").status.code(), Some(2));
}

#[test]
fn a_replaced_primary_serves_once_the_loss_is_accepted_and_then_has_a_conflict() {
    let (mut counter, _) = Counter::with_replaced_primary();
    counter.run(&["service", "set", SERVICE, "--durability", "async", "--force", "--accept-data-loss"]);
    assert_eq!(counter.read("/peek").0, 0);
    counter.restart(SUCCESSOR);
    counter.restart(STORAGE);
    for node in [REPLACED, SUCCESSOR] {
        counter.until("a conflict", || {
            counter.service(node)["conflicts"][0]["snapshot"].is_string().then_some(())
        });
    }
}

/// Requires that the status and the unconfirmed command tell of the stale PC's age and of a newer archive.
fn expect_warnings(counter: &Counter, age_min: Duration) {
    let service: Value = counter.until("the archive's state", || {
        let service = counter.service(STALE);
        (service["fallback"]["archive"] == "newer" && service["problem"].is_object()).then_some(service)
    });
    assert!(service["fallback"]["age_ms"].as_u64().unwrap() >= age_min.as_millis() as u64, "{service}");
    let asked = counter.operator(&[STALE]).run(STALE, "service take-over SERVICE --accept-data-loss");
    assert_eq!(asked.status.code(), Some(2));
    for text in [String::from_utf8(asked.stderr).unwrap(), service["problem"].to_string()] {
        assert!(text.contains(" old, and the archive has a newer one"), "{text}");
    }
}

#[test]
fn every_write_that_returns_after_an_accepted_loss_is_in_a_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let mut counter = Counter::with_stale_pc(|counter| {
        export(counter, &counter.directory().join("recovery"));
        for node in [FRESH, STALE] {
            counter.try_at(node, &["archive", "set", directory.path().to_str().unwrap()]).unwrap();
            counter.try_at(node, &["archive", "run"]).unwrap();
        }
    });
    let stale_since = Instant::now();
    counter.run(&["archive", "run"]);
    counter.write_to_disk(LAST);
    let told = counter.read("/count");
    counter.kill(FRESH);
    counter.restart_without_primary(STALE);
    expect_warnings(&counter, stale_since.elapsed());
    let accept = ["service", "take-over", SERVICE, "--accept-data-loss", "--yes"];
    counter.until("the takeover", || counter.at(STALE, &accept));
    assert_eq!(counter.read("/peek").0, 0);

    counter.restart(FRESH);
    counter.conflict_with(STALE, LAST);
    counter.kill_all(&[FRESH, STALE]);
    counter.restart(FRESH);
    counter.restart(STALE);
    assert_eq!(counter.read("/peek").0, 0);
    let snapshot = counter.conflict_with(FRESH, LAST);

    counter.run(&["resolve", SERVICE, "--keep", &snapshot]);
    assert_eq!(counter.read("/peek"), told);
    counter.expect_no_conflict();
    let told = counter.read("/count");
    let killed = counter.kill_primary();
    assert_eq!(counter.read("/peek"), told);
    counter.restart(killed);
    counter.expect_no_conflict();
    for node in [FRESH, STALE] {
        let tails = counter.config(node).with_file_name("store").join(format!("logs/{SERVICE}.tails"));
        let count = || fs::read_dir(&tails).into_iter().flatten().count();
        counter.until("the deletion of replaced tails", || (count() == 0).then_some(()));
    }
}

/// A primary drops an idle branch in the same way, and does so right after a takeover, when it has no voter to spare.
#[test]
fn clients_wait_for_no_snapshot_when_a_branch_is_left_behind() {
    let mut counter = Counter::with_stale_pc(|_| ());
    counter.write_to_disk(LAST);
    counter.kill(FRESH);
    counter.restart_without_primary(STALE);
    let accept = ["service", "take-over", SERVICE, "--accept-data-loss", "--yes"];
    counter.until("the takeover", || counter.at(STALE, &accept));
    counter.restart(FRESH);
    let left = counter.conflict_with(STALE, LAST);
    counter.take_snapshot(STALE);
    counter.wait_for_voters(3);
    counter.kill(WITNESS);
    counter.read("/count");

    let snapshots = || counter.at(STALE, &["log", SERVICE]).unwrap().as_array().unwrap().clone();
    let merges = || snapshots().iter().filter(|it| it["parents"][1] == left.as_str()).count();
    let running = snapshots().into_iter().max_by_key(|it| it["time_ms"].as_u64()).unwrap();
    fake_vm::set_handicap(&counter.config(FRESH), Some(Handicap::StalledStore));
    counter.try_at(STALE, &["resolve", SERVICE, "--keep", running["id"].as_str().unwrap()]).unwrap();
    counter.until("a snapshot with two parents", || (merges() > 0).then_some(()));
    let told = request(counter.entry(STALE), "/count", TIMEOUT);
    let told = told.unwrap_or_else(|| panic!("the client got no reply\n{}", counter.logs()));

    fake_vm::set_handicap(&counter.config(FRESH), None);
    counter.take_snapshot(STALE);
    assert_eq!(merges(), 1);
    counter.restart(WITNESS);
    counter.expect_no_conflict();
    counter.kill_primary();
    assert_eq!(counter.read("/peek"), told);
}
