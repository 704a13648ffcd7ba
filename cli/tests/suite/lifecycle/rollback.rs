//! `rollback`.

use std::fs;

use serde_json::Value;

use super::Counter;

fn to(target: &str) -> [&str; 5] {
    ["rollback", "counter", "--yes", "--to", target]
}

impl Counter {
    fn rebasing(self) -> Self {
        self.configure("rebase-after = 60", "rebase-after = 3");
        self
    }

    fn pins(&self, node: usize) -> Vec<Value> {
        let pins = self.admin(node, "/v1/pins").unwrap();
        pins.as_array().unwrap().iter().map(|pin| pin["name"].clone()).collect()
    }

    /// The numbers of the snapshots in a node's store.
    fn stored(&self, node: usize) -> Vec<u64> {
        let log = self.admin(node, "/v1/log?service=counter").unwrap();
        log.as_array().unwrap().iter().map(|entry| entry["seq"].as_u64().unwrap()).collect()
    }

    /// Increments the count, and pins that state on one node. Also returns the snapshot's number.
    fn count_and_pin(&self, node: usize, name: &str) -> ((u64, String), u64) {
        self.get("/peek");
        let primary = self.primary();
        // Regression: a pin missed the writes since the last snapshot.
        let counted = self.get("/count");
        let seq = self.run(node, &["pin", "counter@latest", "--name", name])["seq"].as_u64().unwrap();
        self.wait_for_durability(primary);
        (counted, seq)
    }
}

#[test]
fn a_rollback_and_the_state_that_it_left_survive_the_primary() {
    let mut counter = Counter::planned().rebasing().started();
    let (primary, standby) = (counter.primary(), counter.standby());
    let (old, seq) = counter.count_and_pin(standby, "before-upgrade");
    counter.wait("a rebase that keeps only the pin of that time", || {
        let stored = counter.stored(primary);
        let has_later = stored.iter().any(|other| *other > seq + 1);
        (has_later && stored.contains(&seq) && !stored.contains(&(seq + 1))).then_some(())
    });
    counter.refused(standby, &to("2001-01-01"), 10, "that old");
    counter.refused(standby, &to("nonsense"), 10, "no snapshot or pin");
    counter.refused(standby, &to("ab"), 10, "4 digits");
    counter.refused(
        standby,
        &["rollback", "counter", "--to", "before-upgrade"],
        2,
        &format!("snapshot {seq} ("),
    );

    let left = counter.get("/count");
    let pin = counter.run(standby, &to("before-upgrade"))["pinned"].take();
    assert_eq!(counter.get("/peek"), old);
    let primary = counter.primary();
    counter.kill(primary);
    assert_eq!(counter.get("/peek"), old);

    let (standby, forward) = (counter.standby(), to(pin.as_str().unwrap()));
    let written = counter.get("/count");
    fs::write(counter.program("restore.fail"), "").unwrap();
    counter.refused(standby, &forward, 1, "told to fail");
    assert_eq!(counter.get("/count"), (written.0 + 1, written.1));
    counter.run(standby, &forward);
    assert_eq!(counter.get("/peek"), left);
    assert_eq!(counter.service(standby).unwrap()["conflicts"], serde_json::json!([]));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_rollback_is_completed_after_a_failover_and_needs_a_majority() {
    let mut counter = Counter::planned().rebasing().started();
    // A rollback to the present pins it on every node.
    let old = counter.count_durably();
    let pin = counter.run(0, &to("counter@latest"))["pinned"].as_str().unwrap().to_owned();
    for program in ["snapshot", "restore"] {
        let left = counter.count_durably();
        let undo = counter.fail_over_during(program, &to(&pin))["pinned"].take();
        assert_eq!(counter.get("/peek"), old);
        counter.run(counter.standby(), &to(undo.as_str().unwrap()));
        assert_eq!(counter.get("/peek"), left);
    }

    counter.run(0, &["service", "stop", "counter", "--yes"]);
    let stopped = counter.run(0, &to(&pin))["pinned"].take();
    assert_eq!(counter.get("/peek"), old);
    assert_eq!(counter.run(0, &to(stopped.as_str().unwrap()))["running"], false);
    counter.assert_stopped();
    counter.wait("the pin on every node", || {
        (0..3).all(|node| counter.pins(node).contains(&stopped)).then_some(())
    });
    counter.run(counter.standby(), &["unpin", stopped.as_str().unwrap()]);
    counter.wait("its removal", || (0..3).all(|node| !counter.pins(node).contains(&stopped)).then_some(()));

    let primary = counter.primary();
    (0..3).filter(|node| *node != primary).for_each(|node| counter.kill(node));
    counter.primary();
    counter.refused(primary, &to(&pin), 12, "no majority");
    let forced = counter.begin(primary, &[&to(&pin)[..], &["--force"]].concat());
    assert_eq!(counter.end(forced, 3)["durable"], false);
    assert_eq!(counter.get("/peek"), old);
}

/// `keep-last` stands in for `keep-hourly` and `keep-daily`, which select from the same branch.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_retained_snapshots_of_earlier_primaries_can_be_restored_by_time() {
    let counter = Counter::planned().rebasing();
    counter.configure("keep-last = 0", "keep-last = 100");
    counter.configure("\"250ms\"", "\"2s\"");
    let mut counter = counter.started();
    let mut history = Vec::new();
    for _ in 0..4 {
        history.push((counter.count_durably(), jiff::Timestamp::now().to_string()));
        counter.fail_over();
    }
    for (counted, time) in history {
        counter.run(counter.standby(), &to(&time));
        assert_eq!(counter.get("/peek"), counted);
        counter.fail_over();
    }
}
