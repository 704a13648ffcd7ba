//! `--cpu common` on nodes whose CPUs differ.

use crate::cluster::Cluster;
use crate::support::guest_options;

/// A QEMU whose CPU lacks a feature.
fn qemu_without(feature: &str) -> String {
    format!(
        "#!/bin/sh\nPATH=${{PATH#*:}} exec qemu-system-x86_64 \"$@\" -global max-x86_64-cpu.{feature}=off\n"
    )
}

#[test]
#[ignore = "make test-vm runs it"]
fn guest_gets_the_features_of_all_nodes_and_a_newcomer_without_them_is_named() {
    let mut cluster = Cluster::planned(2, &[]);
    cluster.spawn(0);
    cluster.wait_for_peers(0);
    let guest = guest_options();
    let mut create = vec!["service", "create", "counter", "--cpu=common", "--accel=tcg"];
    create.extend(guest.iter().map(String::as_str));
    let refusal = cluster.try_at(0, &create).unwrap_err().to_string();
    assert!(refusal.contains("the CPU of node-2 is unknown"), "{refusal}");

    cluster.spawn_with_qemu(1, &qemu_without("adx"));
    cluster.create_guest("counter", &["--cpu=common", "--accel=tcg"]);
    let cpu = cluster.wait("the guest's agent", || {
        let mut exec = crate::support::snapctl();
        exec.arg("--config").arg(cluster.config(0)).args(["exec", "counter", "--", "cat", "/proc/cpuinfo"]);
        sustain_testkit::process::output(&mut exec).ok()
    });
    assert!(cpu.contains(" avx2 ") && cpu.contains(" rep_good ") && !cpu.contains(" adx "), "{cpu}");

    let (_, boot) = cluster.wait("the counter", || cluster.ask(0, "/count"));
    let newcomer = cluster.join_node(0, &[]);
    cluster.spawn_with_qemu(newcomer, &qemu_without("avx2"));
    cluster.wait("the newcomer's obstacle", || {
        let status = cluster.admin(0, "/v1/status").ok()?.to_string();
        status.contains("node-3 cannot take over: its CPU lacks avx2;").then_some(())
    });
    cluster.try_wait_for_durability(0, std::time::Duration::from_secs(300)).unwrap();
    cluster.kill_with_vm(0);
    assert_eq!(cluster.wait("the failover", || cluster.ask(1, "/peek")).1, boot);
}
