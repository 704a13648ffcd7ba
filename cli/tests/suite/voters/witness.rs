//! Two PCs and a witness, with the default timing.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_testkit::process::output;

use crate::counter::load::request;
use crate::counter::{Counter, PORT, SERVICE, TIMEOUT};
use crate::fake_vm;
use crate::layouts::{WITNESS, started, two_pcs_and_a_witness, with_witness};
use crate::support::{files_below, guest};

impl Counter {
    /// Creates the service without choosing its durability.
    fn with_default_mode() -> Self {
        let counter = Self { cluster: with_witness(started(fake_vm::planned(2))), timeout: 2 * TIMEOUT };
        let kernel = fake_vm::kernel(counter.directory());
        let forward = format!("--forward={PORT}:{}", fake_vm::GUEST_PORT);
        let kernel = kernel.to_str().unwrap();
        let created =
            counter.run(&["service", "create", SERVICE, "--kernel", kernel, "--disk-size=1M", &forward]);
        assert_eq!(created["durability"], "sync");
        counter.read("/peek");
        counter
    }

    /// Requires that the witness has no snapshot, and has stayed within its bounds.
    fn expect_small_witness(&self) {
        let store = self.config(WITNESS).with_file_name("store");
        let is_pack = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "pack");
        assert_eq!(files_below(&store).into_iter().find(is_pack), None);
        let used = output(Command::new("du").args(["-sk", "--exclude=logs"]).arg(store)).unwrap();
        let disk_kib: u64 = used.split_whitespace().next().unwrap().parse().unwrap();
        assert!(disk_kib < 1_024, "the witness stores {disk_kib} KiB besides its log");
        let pid = self.nodes[WITNESS].as_ref().unwrap().id();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let memory_kib: u64 = peak.split_whitespace().next().unwrap().parse().unwrap();
        assert!(memory_kib << 10 < 100_000_000, "the witness has used {memory_kib} KiB of memory");
    }
}

#[test]
fn a_witness_joins_once_and_gets_neither_the_secret_nor_snapshots() {
    let cluster = two_pcs_and_a_witness();
    assert!(!cluster.config(WITNESS).with_file_name("cluster.secret").exists());
    let refusal = |node, arguments: &[&str]| cluster.try_at(node, arguments).unwrap_err().to_string();
    assert!(refusal(0, &["invite", "--witness"]).contains("already has the witness node-3"));
    let region = format!("data={}", guest().join("vmlinuz").display());
    let push = |losses| ["push", "files", "--region", &region, "--wait", losses];
    assert!(refusal(0, &push("1")).contains("--wait 0"));
    assert!(refusal(WITNESS, &push("0")).contains("a witness stores no snapshots"));
    cluster.try_at(0, &push("0")).unwrap();
    Counter { cluster, timeout: TIMEOUT }.expect_small_witness();
}

#[test]
fn the_service_runs_without_any_one_of_two_pcs_and_a_witness_but_never_from_a_stale_pc() {
    let mut counter = Counter::with_default_mode();
    let refusal = counter.try_at(0, &["move", SERVICE, "node-3"]).unwrap_err().to_string();
    assert!(refusal.contains("node-3 is a witness"), "{refusal}");
    let load = counter.load(&[0, 1]);
    for (lost, entry, seconds) in [(WITNESS, 0, 3), (1, 0, 3), (0, 1, 15)] {
        counter.wait_until_both_pcs_are_safe();
        let since = Instant::now();
        counter.kill(lost);
        counter.wait_for_verdict(entry, "is at risk");
        counter.expect_gap(&load, entry, since, seconds, &format!("without node-{}", lost + 1));
        counter.restart(lost);
    }
    counter.wait_until_both_pcs_are_safe();
    drop(load);

    // The witness has what a PC has missed in a short absence.
    counter.kill(0);
    let told = counter.read("/count");
    counter.kill(1);
    counter.restart(0);
    assert_eq!(counter.read("/peek"), told);

    counter.write_bulk_data();
    let told = counter.read("/count");
    counter.wait_for_verdict(0, "one more loss stops the service");
    counter.expect_small_witness();
    counter.kill(0);
    counter.restart(1);
    let refuses =
        || counter.service(1)["problem"].to_string().contains("node-1 has newer data").then_some(());
    counter.until("the refusal of the stale PC", refuses);
    assert_eq!(request(counter.entry(1), "/peek", Duration::from_secs(3)), None);
    let refusal = counter.try_at(1, &["remove", "node-1", "--yes"]).unwrap_err().to_string();
    assert!(refusal.contains("may have its newest data"), "{refusal}");
    counter.restart(0);
    assert_eq!(counter.read("/peek"), told);
    counter.wait_until_both_pcs_are_safe();
}
