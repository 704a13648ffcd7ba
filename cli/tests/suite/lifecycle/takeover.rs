//! Who may command a service, and takeovers that wait for an operator.

use std::fs;

use super::Counter;
use crate::support::snapctl;

#[test]
fn a_node_without_the_key_commands_nothing_and_a_minority_waits_for_the_operator() {
    let counter = Counter::planned();
    counter.configure("tolerance = 0", "tolerance = 0\nminority-takeover = false");
    let mut change = snapctl();
    change.args(["key", "change", "counter"]);
    (0..3).for_each(|node| _ = change.arg("--config").arg(counter.config(node)));
    assert!(change.output().unwrap().status.success());
    fs::remove_file(counter.config(2).with_file_name("counter.secret")).unwrap();
    let mut counter = counter.started();
    let counted = counter.count_durably();
    let pid = counter.service(0).unwrap()["vm_pid"].take();
    for verb in ["stop", "restart", "take-over", "cold-boot"] {
        counter.refused(2, &["service", verb, "counter", "--yes"], 14, "lacks the key");
    }
    counter.refused(2, &["service", "start", "counter"], 14, "lacks the key");
    counter.refused(2, &["rollback", "counter", "--yes", "--to", "counter@latest"], 14, "lacks the key");
    counter.refused(1, &["service", "take-over", "counter", "--yes"], 11, "already has a primary");
    assert_eq!(counter.service(0).unwrap()["vm_pid"], pid);

    let durable = counter.service(0).unwrap()["durable_seq"].as_u64();
    counter.wait("the snapshot on the survivor", || {
        let log = counter.admin(1, "/v1/log?service=counter").ok()?;
        log.as_array()?.iter().any(|entry| entry["seq"].as_u64() >= durable).then_some(())
    });
    counter.kill(2);
    counter.kill(0);
    let waiting =
        counter.wait("the wait", || counter.service(1).filter(|service| service["awaits_operator"] == true));
    assert!(waiting["problem"].to_string().contains("snapctl service take-over counter"), "{waiting}");
    assert_eq!(counter.ask(1, "/peek"), None, "a waiting client does not cause a takeover");
    counter.run(1, &["service", "take-over", "counter", "--yes"]);
    assert_eq!(counter.get("/peek"), counted);
}
