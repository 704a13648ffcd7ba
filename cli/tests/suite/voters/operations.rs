//! Changes of the mode and of the power state, each followed by a failover.

use super::on_pcs;
use crate::counter::{SERVICE, SYNC};

#[test]
fn the_service_changes_its_durability_under_load() {
    let mut counter = on_pcs(3, &["--durability", "async"]);
    let load = counter.load(&[0, 1, 2]);
    for mode in ["sync", "async", "sync"] {
        counter.run(&["service", "set", SERVICE, "--yes", "--durability", mode]);
        counter.until("the new mode on every node", || {
            let has_log = counter.service(counter.primary())["log"].is_object();
            let agree = (0..3).all(|node| counter.service(node)["durability"] == mode);
            (agree && has_log == (mode == "sync")).then_some(())
        });
        counter.expect_service(&load, &[0, 1, 2]);
        if mode == "sync" {
            counter.wait_for_voters(3);
            let killed = counter.kill_primary();
            counter.expect_service(&load, &counter.live());
            counter.restart(killed);
            counter.wait_for_voters(3);
        }
    }
}

#[test]
fn the_service_keeps_its_disk_through_a_stop_and_is_protected_after_the_start() {
    let mut counter = on_pcs(3, &SYNC);
    let (_, boot) = counter.read("/count");
    // An odd number stays in memory until the guest shuts down.
    assert_eq!(counter.tell("cache 7 0"), "ok");
    counter.run(&["service", "stop", SERVICE, "--yes"]);
    assert_eq!(counter.ask(0, "/peek"), None);
    counter.kill_all(&[0, 1, 2]);
    (0..3).for_each(|node| counter.restart(node));
    counter.until("the start", || counter.at(1, &["service", "start", SERVICE]));

    let (count, new_boot) = counter.read("/peek");
    assert!(count == 0 && new_boot != boot, "the state from before the stop was resumed");
    let load = counter.load(&[0, 1, 2]);
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
    assert_eq!(counter.tell("list"), "7 ok");
}
