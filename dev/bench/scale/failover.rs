//! Failovers of the test guest with a disk of random data.

use std::time::Duration;

use sustain_testkit::cluster::{Cluster, Layout};
use sustain_testkit::disk_guest::{create_disk_service, fail_over_twice};
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::observe::{Events, now_ms};
use crate::options::Options;

const NODES: u8 = 3;

/// Measures how soon a write is durable after a failover to a node that lacks the disk.
pub(crate) fn protection(options: &Options, report: &mut Report) -> Outcome<()> {
    report
        .note("input", "synthetic: 512 MiB of random data on the disk; each node uploads 10 Mbit/s; one run");
    let found = fail_over_twice(&mut options.cluster(4, Layout::Namespaces)?, &options.guest, 512, 10);
    report.figure("first_response_seconds", found.first_response.as_secs_f64());
    report.figure("write_durable_after_seconds", found.write_durable.as_secs_f64());
    report.figure("still_remote_mb", found.bytes_left as f64 / 1e6);
    Ok(())
}

/// Measures failovers to a standby that has all data, with a small and a large disk.
pub(crate) fn warm(options: &Options, report: &mut Report) -> Outcome<()> {
    let large_mib = options.pick(3_072, 256);
    report.note("input", &format!("synthetic: 32 MiB of random data on 1 GiB, and {large_mib} MiB on 4 TiB"));
    let mut medians = Vec::new();
    for (name, data_mib, size) in [("small", 32, "1GiB"), ("large", large_mib, "4TiB")] {
        let mut cluster = options.cluster(NODES, Layout::Loopback)?;
        (0..NODES).try_for_each(|node| cluster.try_spawn(node))?;
        create_disk_service(&cluster, &options.guest, data_mib, &["--disk-size", size]);
        let (totals, restores): (Vec<f64>, Vec<f64>) =
            (0..options.pick(3, 1)).map(|_| kill_primary(&mut cluster)).collect::<Outcome<_>>()?;
        report.samples(&format!("{name}_gather_and_restore_ms"), &restores);
        medians.push(report.samples(&format!("{name}_first_response_ms"), &totals));
    }
    // Detection alone varies by a fifth of the total.
    report.judge("large_to_small", medians[1] / medians[0], Target::AtMost(1.25));
    Ok(())
}

/// Returns the milliseconds from the kill to a response, and from the election until the VM ran.
fn kill_primary(cluster: &mut Cluster) -> Outcome<(f64, f64)> {
    let (primary, entry) = (cluster.server(None), NODES - 1);
    let (count, boot) = cluster.wait("a write", || cluster.ask(entry, "/count"));
    cluster.wait_for_durability(primary);
    cluster.wait_up_to(Duration::from_secs(600), "complete replicas", || {
        let is_complete =
            |node| cluster.admin(node, "/v1/status").is_ok_and(|it| it["keeping"]["missing_parts"] == 0);
        (0..NODES.into()).all(is_complete).then_some(())
    });
    let killed_ms = now_ms();
    cluster.kill(primary);
    let restored = cluster.wait("a response", || cluster.ask(entry, "/peek"));
    let total_ms = now_ms() - killed_ms;
    if restored != (count, boot) {
        return Err("a durable write was lost".into());
    }
    let events = Events::since(cluster, cluster.server(Some(primary)), killed_ms)?;
    let became = |role: &str| {
        let event = events.of("role").find(|event| event["to"] == role);
        event
            .and_then(|event| event["time_ms"].as_f64())
            .ok_or_else(|| format!("the successor was never {role}"))
    };
    let restore_ms = became("server")? - became("gathering")?;
    cluster.try_spawn(primary as u8)?;
    cluster.wait("the restarted node", || {
        cluster.admin(primary, "/v1/status").ok()?["services"][0]["durable_seq"].as_u64()
    });
    Ok((total_ms, restore_ms))
}
