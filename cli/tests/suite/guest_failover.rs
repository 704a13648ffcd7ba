//! End-to-end failover without the demo: five daemons, a real VM and a killed primary. The counter and the boot ID
//! are read through another node's port.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::support::{guest, processes_with};

#[test]
fn guest_survives_a_failover_and_the_killed_node_returns_as_a_standby() {
    let guest = guest();
    // The name identifies this test's VM among the machine's processes.
    let name = format!("survivor-{}", std::process::id());
    // Rebase often, so that the restored snapshot has been through several rebases.
    let arguments = ["--service", &name, "--guest", guest.to_str().unwrap(), "--rebase-after", "4"];
    let mut cluster = Cluster::start(5, &arguments);
    let primary = cluster.server(None);
    assert_eq!(primary, 0, "the first node must be the first primary");
    // A request that times out during the boot is still delivered later, so it must not count.
    let (_, boot) = cluster.wait("the guest's first response", || cluster.ask(4, "/peek"));
    let mut counted = 0;
    for _ in 0..20 {
        counted = cluster.wait("a count", || cluster.ask(4, "/count")).0;
    }
    // A snapshot that starts after the last increment contains it.
    cluster.wait_for_durability(primary);
    cluster.kill_with_vm(primary);

    let successor = cluster.server(Some(primary));
    assert_eq!(successor, 1, "the standby with the highest priority must take over");
    let (restored, same) = cluster.wait("a response after the failover", || cluster.ask(4, "/peek"));
    assert_eq!(same, boot, "the guest was rebooted, not resumed");
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    // A request that got no response may still have been counted.
    let mut asked = 0;
    let next = cluster.wait("the next count", || {
        asked += 1;
        cluster.ask(3, "/count")
    });
    assert!((restored + 1..=restored + asked).contains(&next.0), "{restored}, then {} after {asked}", next.0);

    cluster.spawn(0);
    let own = cluster.wait("the restarted node", || cluster.status(0));
    let new_primary = cluster.status(successor).unwrap()["id"].clone();
    cluster.wait("the restarted node to become a standby", || {
        let service = &cluster.status(0)?["services"][0];
        (service["server"] == new_primary && service["role"] == "candidate").then_some(())
    });
    assert!(own["services"][0]["vm_pid"].is_null());
    assert_eq!(processes_with(&format!("sustain:{name}")).len(), 1, "there is one VM");
    // The restarted node forwards clients and receives snapshots again.
    assert_eq!(cluster.wait("a response through the restarted node", || cluster.ask(0, "/peek")).1, boot);
    cluster.wait("a new snapshot on the restarted node", || {
        let log = cluster.at(0, &["log", &name])?;
        let new = |snapshot: &Value| snapshot["term"]["node"] == new_primary;
        log.as_array()?.iter().any(new).then_some(())
    });
}
