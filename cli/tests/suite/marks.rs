//! Marks, with which an HTTP client learns whether its writes are durable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::{example, planned};
use crate::support::Bench;

const HTTP: u16 = 7480;

fn start(programs: &Path) -> Cluster {
    let mut cluster = planned(programs);
    enable_http(&cluster);
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Enables the HTTP listener in every node's configuration.
pub(crate) fn enable_http(cluster: &Cluster) {
    for node in 0..cluster.nodes.len() {
        let path = cluster.config(node);
        let config = std::fs::read_to_string(&path).unwrap();
        let http = format!("http = \"{}\"\n", http_of(cluster, node as u8));
        std::fs::write(&path, http + &config).unwrap();
    }
}

/// The address of a node's HTTP listener.
pub(crate) fn http_of(cluster: &Cluster, node: u8) -> SocketAddr {
    (cluster.address(node), HTTP).into()
}

/// An increment, and the mark that covers it.
struct MarkedWrite {
    count: u64,
    mark: String,
}

/// Requests a mark. With `after`, this succeeds only if that mark came from the same primary.
pub(crate) fn mark_of(service: &str, at: SocketAddr, after: Option<&str>) -> Option<String> {
    let after = after.map_or_else(String::new, |after| format!("?after={after}"));
    let marked = get_text(at, &format!("/services/{service}/mark{after}"))?;
    serde_json::from_str::<Value>(&marked).ok()?["mark"].as_str().map(str::to_owned)
}

/// The state of a mark, after waiting up to a second for a decision.
pub(crate) fn mark_state(service: &str, at: SocketAddr, mark: &str) -> Option<String> {
    let fate = get_text(at, &format!("/services/{service}/marks/{mark}?wait_ms=1000"))?;
    serde_json::from_str::<Value>(&fate).ok()?["state"].as_str().map(str::to_owned)
}

fn mark(cluster: &Cluster, node: u8, after: Option<&str>) -> Option<String> {
    mark_of("counter", http_of(cluster, node), after)
}

/// Increments the counter and requests a mark. Returns `None` if any request fails.
fn count(cluster: &Cluster, node: u8) -> Option<MarkedWrite> {
    let before = mark(cluster, node, None)?;
    let (count, _) = cluster.ask(node, "/count")?;
    Some(MarkedWrite { count, mark: mark(cluster, node, Some(&before))? })
}

/// A write that was reported durable is never lost, however often the primary is killed. `SUSTAIN_MARKS_KILLS` sets
/// the number of kills.
#[test]
#[expect(clippy::print_stderr, reason = "the summary of a long run")]
fn writes_reported_durable_are_never_lost() {
    let kills = std::env::var("SUSTAIN_MARKS_KILLS").ok().and_then(|text| text.parse().ok()).unwrap_or(3);
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    // No standby can take over before the first durable snapshot.
    cluster.wait_for_durability(cluster.server(None));
    let (mut durable, mut parted) = (BTreeSet::new(), 0);
    for round in 0..kills {
        let primary = cluster.server(None);
        let asked = (primary as u8 + 1) % 4;
        // Some writes are certain to be durable, however slow the machine is.
        let mut done: Vec<_> =
            (0..2).map(|_| cluster.wait("a marked write", || count(&cluster, asked))).collect();
        cluster.wait_for_durability(primary);
        // Kill after a varying time: the steps cover 200 to 1,500 ms evenly, which is up to six snapshots.
        let until = Instant::now() + Duration::from_millis(200 + (round * 803 + 500) % 1_300);
        while Instant::now() < until {
            done.extend(count(&cluster, asked));
        }
        // The last write is acknowledged but not marked before the primary fails. The next primary must not cover it.
        let before = cluster.wait("a mark", || mark(&cluster, asked, None));
        let _ = cluster.ask(asked, "/count");
        cluster.kill(primary);
        cluster.server(Some(primary));
        cluster.wait("a mark from the next primary", || mark(&cluster, asked, None));
        assert_eq!(mark(&cluster, asked, Some(&before)), None, "round {round}");
        for MarkedWrite { count, mark } in done {
            let http = http_of(&cluster, asked);
            let decided = || mark_state("counter", http, &mark).filter(|state| state != "pending");
            if cluster.wait("a decision on the mark", decided) == "durable" {
                // A repeated count means that the service was rolled back past the first.
                assert!(durable.insert(count), "round {round}: {count} was durable but lost");
            } else {
                parted += 1;
            }
        }
        let (count, _) = cluster.wait("the count", || cluster.ask(asked, "/peek"));
        assert!(
            durable.last().is_none_or(|durable| count >= *durable),
            "round {round}: {count} of {durable:?}"
        );
        cluster.spawn(primary as u8);
    }
    eprintln!(
        "{kills} kills: {} writes were durable and survived, {parted} were reported lost",
        durable.len()
    );
    assert!(durable.len() > kills as usize);
}

/// Regression: the snapshot thread also issued marks. Requests during a snapshot filled its queue, and a merge was
/// refused.
#[test]
fn a_mark_does_not_wait_for_a_snapshot_in_progress() {
    let bench = Bench::new();
    let (programs, hold, held) = (example(&bench), bench.path("hold"), bench.path("held"));
    let path = programs.join("snapshot");
    let script = std::fs::read_to_string(&path).unwrap();
    let wait = format!("while [ -e {} ]; do touch {}; sleep 0.05; done", hold.display(), held.display());
    std::fs::write(&path, script + &wait + "\n").unwrap();
    let cluster = start(&programs);
    let primary = cluster.server(None) as u8;
    cluster.wait("a count", || cluster.ask(primary, "/count"));
    std::fs::write(&hold, "").unwrap();
    cluster.wait("a blocked snapshot", || held.exists().then_some(()));
    let done: Vec<MarkedWrite> = (0..40).map(|_| count(&cluster, primary).unwrap()).collect();
    assert!(
        hold.exists() && done.iter().all(|one| one.mark == done[0].mark),
        "one snapshot must cover all writes"
    );
    std::fs::remove_file(&hold).unwrap();
    let fate = || {
        mark_state("counter", http_of(&cluster, primary), &done[0].mark).filter(|state| state != "pending")
    };
    assert_eq!(cluster.wait("a decision on the mark", fate), "durable");
}

#[test]
fn metrics_are_served_and_invalid_requests_are_refused() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let primary = cluster.server(None) as u8;
    let text = cluster.wait("a durable snapshot", || {
        let text = cluster.text_from(primary, HTTP, "/metrics")?;
        text.contains("sustain_service_durable_seq{service=\"counter\"}").then_some(text)
    });
    for line in [
        "# TYPE sustain_peers gauge",
        "sustain_peers 3",
        "sustain_service_is_server{service=\"counter\"} 1",
        "sustain_service_problem{service=\"counter\"} 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
    }
    let reported = |path: &str| cluster.wait(path, || cluster.text_from(primary, HTTP, path));
    assert_eq!(reported("/services/mail/mark"), "there is no service mail\n");
    assert_eq!(reported("/services/counter/marks/7"), "invalid mark: use the text that `mark` returned\n");
}
