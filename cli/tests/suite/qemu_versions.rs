//! Failovers on each supported QEMU, and to a newer one that was installed under the running standbys.

use crate::cluster::Cluster;
use crate::counter::{Counter, TIMEOUT, empty_file_system};

/// The directory that has each version in a subdirectory of that name.
const VERSIONS_VARIABLE: &str = "SUSTAIN_QEMU_VERSIONS";

fn script(version: &str) -> String {
    format!(
        "#!/bin/sh\nexec {}/{version}/qemu-system-x86_64 \"$@\"\n",
        std::env::var(VERSIONS_VARIABLE).unwrap()
    )
}

fn fails_over(from: &str, to: &str) {
    let mut cluster = Cluster::planned(3, &[]);
    (0..3).for_each(|node| cluster.spawn_with_qemu(node, &script(from)));
    let disk = empty_file_system();
    let options = ["--durability", "sync", "--accel=tcg", "--disk", disk.path().to_str().unwrap()];
    let mut counter = Counter::create(cluster, TIMEOUT, &options);
    counter.wait_until_safe();
    for standby in [1, 2] {
        counter.install_qemu(standby, &script(to));
    }
    counter.until("the proofs of the new QEMU", || {
        let standbys = counter.service(0)["standbys"].take();
        let has_passed = |index: usize| {
            standbys[index]["proof"]["passed"]
                .as_str()
                .is_some_and(|by| by.starts_with(&format!("QEMU {to}.")))
        };
        (has_passed(0) && has_passed(1)).then_some(())
    });
    counter.wait_until_safe();
    let before = counter.read("/count");
    counter.kill_primary();
    assert_eq!(counter.read("/peek"), before, "from QEMU {from} to {to}");
}

#[test]
#[ignore = "needs three versions of QEMU; make test-qemu-versions runs it"]
fn guest_fails_over_on_each_qemu_and_to_the_next() {
    for (from, to) in [("7.2", "7.2"), ("7.2", "10"), ("10", "10"), ("10", "11"), ("11", "11")] {
        fails_over(from, to);
    }
}
