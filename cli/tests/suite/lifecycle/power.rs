//! `service stop`, `start` and `restart`.

use std::fs;

use serde_json::Value;

use super::Counter;

const STOP: &[&str] = &["service", "stop", "counter", "--yes"];
const START: &[&str] = &["service", "start", "counter"];
const RESTART: &[&str] = &["service", "restart", "counter", "--yes"];

#[test]
fn a_stopped_service_stays_stopped_and_keeps_its_last_write() {
    let mut counter = Counter::planned().started();
    counter.refused(2, &STOP[..3], 2, "confirmation is required");
    counter.refused(2, &["service", "start", "other"], 10, "other");
    let counted = counter.get("/count");
    assert_eq!(counter.run(counter.standby(), STOP)["durable"], true);
    counter.fail_over();
    counter.assert_stopped();
    assert_eq!(counter.run(counter.standby(), STOP)["changed"], false);

    (0..3).for_each(|node| counter.kill(node));
    let counter = counter.started();
    counter.assert_stopped();
    let standby = counter.standby();
    counter.refused(standby, &["drill", "counter"], 11, "stopped");
    fs::write(counter.program("restore.fail"), "").unwrap();
    counter.refused(standby, START, 1, "told to fail");
    counter.assert_stopped();
    assert_eq!(counter.run(standby, START)["running"], true);
    assert_eq!(counter.get("/peek"), counted);
}

#[test]
fn a_restart_is_completed_by_the_successor_of_a_killed_primary() {
    let mut counter = Counter::planned().started();
    let counted = counter.count_durably();
    // The command dies with its node, while the newest snapshot is that of the stopped service.
    let primary = counter.primary();
    fs::write(counter.program("restore.hang"), "").unwrap();
    let command = counter.begin(primary, RESTART);
    counter.wait("the start", || fs::remove_file(counter.program("restore.hanging")).ok());
    counter.wait("the durable stop", || {
        counter.service(primary).filter(|service| service["durable_seq"] == service["running_seq"])
    });
    counter.kill(primary);
    counter.end(command, 12);
    assert_eq!(counter.get("/peek"), counted);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_power_commands_survive_the_loss_of_the_primary_during_and_after_them() {
    let counter = Counter::planned();
    counter.configure(
        "[services.command]",
        "[services.probe]\nhttp = \"/peek\"\ninterval = \"200ms\"\n\n[services.command]",
    );
    let mut counter = counter.started();
    let counted = counter.count_durably();
    counter.fail_over_during("snapshot", STOP);
    counter.assert_stopped();

    let (primary, standby) = (counter.primary(), counter.standby());
    counter.run(standby, &["move", "counter", &format!("node-{}", standby + 1)]);
    counter.wait("the handover", || (counter.primary() != primary).then_some(()));
    counter.assert_stopped();
    let primary = counter.primary();
    let seq = counter.wait("a durable snapshot", || {
        let service = counter.service(primary)?;
        (service["snapshots_taken"] != 0 && service["durable_seq"] == service["running_seq"])
            .then(|| service["running_seq"].clone())
    });
    // Longer than it takes to report late snapshots, lagging durability and failed probes.
    std::thread::sleep(std::time::Duration::from_secs(12));
    for node in 0..3 {
        let service = counter.service(node).unwrap();
        assert_eq!((&service["running_seq"], &service["problem"]), (&seq, &Value::Null), "{service}");
    }

    counter.fail_over_during("restore", START);
    assert_eq!(counter.count_durably(), (counted.0 + 1, counted.1));
    counter.fail_over_during("restore", RESTART);
    for command in [RESTART, START] {
        let counted = counter.get("/count");
        if command == START {
            counter.run(counter.standby(), STOP);
        }
        counter.run(counter.standby(), command);
        counter.fail_over();
        assert_eq!(counter.get("/peek"), counted);
    }
}
