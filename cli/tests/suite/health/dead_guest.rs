//! Guests that no failover can cure.

use std::fs;

use crate::cluster::Cluster;
use crate::counter::load::request;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, empty_file_system};
use crate::layouts::started;

/// A stock kernel stays halted after a panic.
const PANIC: &str =
    "echo 0 > /proc/sys/kernel/panic; (sleep 1; echo c > /proc/sysrq-trigger) > /dev/null 2>&1 &";

fn wait_for_reboot(counter: &Counter, boot: &str) {
    counter.until("an answer from a rebooted guest", || {
        request(counter.entry(counter.live()[0]), "/peek", TIMEOUT / 30).filter(|(_, now)| now != boot)
    });
    let pins = counter.pins(counter.primary());
    assert!(pins.iter().any(|name| name.starts_with("before-reboot-")), "{pins:?}");
    assert_eq!(counter.shell("cat /data/file"), "kept\n");
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_that_panics_is_rebooted_with_a_notification_also_by_a_successor() {
    let cluster = Cluster::planned(3, &[]);
    let notified = cluster.directory().join("notified");
    let notify = format!("notify = ['sh', '-c', 'echo $SUSTAIN_EVENT >> {}']\n", notified.display());
    for node in 0..3 {
        fs::write(cluster.config(node), notify.clone() + &fs::read_to_string(cluster.config(node)).unwrap())
            .unwrap();
    }
    let image = empty_file_system();
    let options = [SYNC, ["--disk", image.path().to_str().unwrap()]].concat();
    let mut counter = Counter::create(started(cluster), TIMEOUT, &options);
    let (_, boot) = counter.read("/peek");
    counter.shell(&format!("echo kept > /data/file; sync; {PANIC}"));
    wait_for_reboot(&counter, &boot);
    assert_eq!(fs::read_to_string(&notified).unwrap().matches("reboot").count(), 1);

    // The kernel reports a panic only once, so a successor must learn of it from the saved state.
    counter.run(&["service", "set", SERVICE, "--auto-reboot=false"]);
    let (_, boot) = counter.read("/peek");
    counter.shell(PANIC);
    let wait_for_remedy = |counter: &Counter| {
        counter.until("the remedy in the status", || {
            let service = counter.service(counter.primary());
            service["problem"]["what"].as_str()?.contains("panicked; `snapctl service restart").then_some(())
        });
    };
    wait_for_remedy(&counter);
    // The dead guest cannot sync, but the pin still waits for a new snapshot.
    assert!(counter.try_at(counter.primary(), &["pin", &format!("{SERVICE}@latest")]).is_err());
    counter.wait_for_voters(3);
    counter.kill_primary();
    wait_for_remedy(&counter);
    counter.run(&["service", "set", SERVICE, "--auto-reboot"]);
    wait_for_reboot(&counter, &boot);
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_that_fails_its_probe_on_every_node_is_rebooted_from_its_newest_disk() {
    let image = empty_file_system();
    let options =
        ["--durability", "async", "--disk", image.path().to_str().unwrap(), "--probe", "http:/peek"];
    let counter = Counter::on_three_nodes(&options);
    let (_, boot) = counter.read("/peek");
    // Without periodic writeback, the file reaches the disk only in a clean shutdown.
    let script = "echo 0 > /proc/sys/vm/dirty_writeback_centisecs; echo kept > /data/file; \
                  rm -f /bin/counter; killall counter";
    // An asynchronous failover may resume a snapshot from before the fault, which cures the guest.
    counter.wait("a reboot", || {
        let (_, current) = request(counter.entry(0), "/peek", TIMEOUT / 30)?;
        if current != boot {
            return Some(());
        }
        counter.shell(script);
        None
    });
    wait_for_reboot(&counter, &boot);
    assert!(counter.service(counter.primary())["term"]["counter"].as_u64() >= Some(3), "every node must try");
}
