//! Voters that join, leave or lack the key.

use std::time::{Duration, Instant};

use serde_json::Value;
use sustain_testkit::timed::time_max;

use super::on_pcs;
use crate::counter::load::request;
use crate::counter::{Counter, SERVICE, SYNC, waits_for_quorum};
use crate::fake_vm;
use crate::layouts::{join, started};

/// Longer than a takeover.
const SILENCE: Duration = Duration::from_secs(5);

fn name(node: usize) -> String {
    format!("node-{}", node + 1)
}

#[test]
fn the_voters_follow_the_membership() {
    let mut counter = on_pcs(3, &SYNC);
    let load = counter.load(&[0, 1, 2]);
    for voters in [3, 5] {
        join(&mut counter, &[]);
        counter.wait_for_voters(voters);
        counter.expect_service(&load, &[0, 1, 2]);
    }
    let loaded = |counter: &Counter| Vec::from_iter(counter.live().into_iter().filter(|node| *node < 3));
    let lost = [counter.primary(), counter.standbys()[0]];
    counter.kill_all(&lost);
    counter.expect_service(&load, &loaded(&counter));

    lost.iter().for_each(|node| drop(counter.run(&["remove", &name(*node), "--yes"])));
    assert_eq!(counter.wait_for_voters(3), Vec::from_iter(counter.live().into_iter().map(name)));
    counter.expect_service(&load, &loaded(&counter));
    drop(load);
    let load = counter.load(&counter.live());
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
}

#[test]
fn the_service_keeps_answering_while_its_primary_is_removed() {
    // The removal must not wait for a periodic snapshot.
    let options = [&SYNC[..], &["--interval", "1h"]].concat();
    let mut counter = on_pcs(4, &options);
    let (_, boot) = counter.read("/count");
    counter.wait_for_voters(3);
    for remaining in [3, 2] {
        let primary = counter.primary();
        let standbys = counter.standbys();
        counter.until("a healthy service", || {
            let problems = counter.status(standbys[0])?["problems"].take();
            let is_about_keys = |it: &Value| it.as_str().unwrap().starts_with("the removed node");
            problems.as_array()?.iter().all(is_about_keys).then_some(())
        });
        let load = counter.load(&standbys);
        let began = Instant::now();
        let removed = counter.try_at(standbys[0], &["remove", &name(primary), "--yes"]);
        let ended = Instant::now();
        assert!(removed.is_ok(), "{removed:?}\n{}", counter.logs());
        assert!(counter.find_primary(standbys.clone()).is_some(), "{}", counter.logs());
        counter.kill(primary);
        counter.expect_service(&load, &standbys);
        counter.until("new voters", || {
            (!counter.wait_for_voters(remaining).contains(&name(primary))).then_some(())
        });
        let gap = load.longest_gap(began);
        let later = load.longest_gap(ended);
        assert!(
            gap < time_max(2 * SILENCE),
            "clients waited {gap:?}, and {later:?} after the removal\n{}",
            counter.logs()
        );
    }
    assert_eq!(counter.read("/peek").1, boot);
}

#[test]
fn the_service_resumes_from_the_log_of_a_voter_without_the_key() {
    let mut cluster = started(fake_vm::planned(2));
    join(&mut cluster, &["--holder"]);
    // Without periodic snapshots, the increments are only in the log.
    let mut counter = Counter::on_fake_vm(cluster, &[&SYNC[..], &["--interval", "1h"]].concat());
    assert_eq!(counter.wait_for_voters(3), [0, 1, 2].map(name));
    let (primary, load) = (counter.primary(), counter.load(&[0, 1]));
    let standby = 1 - primary;
    counter.kill(standby);
    counter.expect_service(&load, &[primary]);
    counter.kill(primary);
    counter.restart(standby);
    counter.expect_service(&load, &[standby]);
}

#[test]
fn the_service_resumes_from_a_stale_survivor_only_when_data_loss_is_accepted() {
    let mut counter = on_pcs(3, &SYNC);
    let (old, boot) = counter.read("/count");
    counter.wait_for_voters(3);
    let survivor = counter.standbys()[0];
    counter.kill(survivor);
    let lost = counter.live();
    drop(counter.load(&lost));
    counter.kill_all(&lost);
    counter.restart(survivor);
    counter.until("the reason", || waits_for_quorum(&counter.service(survivor)).then_some(()));
    let take_over = ["service", "take-over", SERVICE, "--yes"];
    assert_eq!(counter.at(survivor, &take_over), None);

    lost.iter().for_each(|node| drop(counter.run(&["remove", &name(*node), "--yes", "--force"])));
    assert_eq!(request(counter.entry(survivor), "/peek", SILENCE), None, "{}", counter.logs());
    counter.run(&[&take_over[..], &["--accept-data-loss"]].concat());
    assert_eq!(counter.read("/count"), (old + 1, boot));
}
