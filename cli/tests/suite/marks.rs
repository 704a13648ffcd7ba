//! Marks, with which an HTTP client learns whether its writes are durable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::{example, planned};
use crate::support::{Bench, noise};

const HTTP: u16 = 7480;

fn start(programs: &Path) -> Cluster {
    let mut cluster = planned(programs);
    answer_http(&cluster);
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Enables the HTTP listener in every node's configuration.
pub(crate) fn answer_http(cluster: &Cluster) {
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
struct Done {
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
pub(crate) fn fate_of(service: &str, at: SocketAddr, mark: &str) -> Option<String> {
    let fate = get_text(at, &format!("/services/{service}/marks/{mark}?wait_ms=1000"))?;
    serde_json::from_str::<Value>(&fate).ok()?["state"].as_str().map(str::to_owned)
}

fn mark(cluster: &Cluster, node: u8, after: Option<&str>) -> Option<String> {
    mark_of("counter", http_of(cluster, node), after)
}

/// Increments the counter and requests a mark. Returns `None` if any request fails.
fn count(cluster: &Cluster, node: u8) -> Option<Done> {
    let before = mark(cluster, node, None)?;
    let (count, _) = cluster.ask(node, "/count")?;
    Some(Done { count, mark: mark(cluster, node, Some(&before))? })
}

/// A write that was reported durable is never lost, however often the primary is killed. `SUSTAIN_MARKS_KILLS` sets
/// the number of kills.
#[test]
#[expect(clippy::print_stderr, reason = "a long run says what it has seen")]
fn what_a_client_was_told_is_durable_is_never_lost() {
    let kills = std::env::var("SUSTAIN_MARKS_KILLS").ok().and_then(|text| text.parse().ok()).unwrap_or(3);
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    // No standby can take over before the first durable snapshot.
    cluster.wait_for_durability(cluster.server(None));
    let (mut safe, mut parted) = (BTreeSet::new(), 0);
    for round in 0..kills {
        let server = cluster.server(None);
        // Kill after a varying time, between zero and several snapshots later.
        let until = Instant::now() + Duration::from_millis(200 + u64::from(noise(round, 1)[0]) * 5);
        let asked = (server as u8 + 1) % 4;
        let mut done = Vec::new();
        while Instant::now() < until {
            done.extend(count(&cluster, asked));
        }
        // The last write is acknowledged but not marked before the primary fails. The next primary must not cover it.
        let before = cluster.wait("a mark", || mark(&cluster, asked, None));
        let _ = cluster.ask(asked, "/count");
        cluster.kill(server);
        cluster.server(Some(server));
        cluster.wait("a mark of the next server", || mark(&cluster, asked, None));
        assert_eq!(mark(&cluster, asked, Some(&before)), None, "round {round}");
        for Done { count, mark } in done {
            let http = http_of(&cluster, asked);
            let decided = || fate_of("counter", http, &mark).filter(|state| state != "pending");
            if cluster.wait("what became of it", decided) == "durable" {
                // A repeated count means that the service was rolled back past the first.
                assert!(safe.insert(count), "round {round}: {count} was safe, and was lost");
            } else {
                parted += 1;
            }
        }
        let (count, _) = cluster.wait("the count", || cluster.ask(asked, "/peek"));
        assert!(safe.last().is_none_or(|safe| count >= *safe), "round {round}: {count} of {safe:?}");
        cluster.spawn(server as u8);
    }
    eprintln!(
        "{kills} kills: {} counts were durable and are there, {parted} were not and are known to be lost",
        safe.len()
    );
    assert!(safe.len() > kills as usize);
}

/// Regression: the snapshot thread also issued marks. Requests during a snapshot filled its queue, and a merge was
/// refused.
#[test]
fn a_mark_does_not_wait_for_the_snapshot_that_is_being_taken() {
    let bench = Bench::new();
    let (programs, hold, held) = (example(&bench), bench.path("hold"), bench.path("held"));
    let path = programs.join("snapshot");
    let script = std::fs::read_to_string(&path).unwrap();
    let wait = format!("while [ -e {} ]; do touch {}; sleep 0.05; done", hold.display(), held.display());
    std::fs::write(&path, script + &wait + "\n").unwrap();
    let cluster = start(&programs);
    let server = cluster.server(None) as u8;
    cluster.wait("a count", || cluster.ask(server, "/count"));
    std::fs::write(&hold, "").unwrap();
    cluster.wait("a snapshot that takes long", || held.exists().then_some(()));
    let done: Vec<Done> = (0..40).map(|_| count(&cluster, server).unwrap()).collect();
    assert!(hold.exists() && done.iter().all(|one| one.mark == done[0].mark), "one snapshot has them all");
    std::fs::remove_file(&hold).unwrap();
    let fate =
        || fate_of("counter", http_of(&cluster, server), &done[0].mark).filter(|state| state != "pending");
    assert_eq!(cluster.wait("what became of it", fate), "durable");
}

#[test]
fn monitoring_reads_a_nodes_numbers_and_wrong_questions_are_refused() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let server = cluster.server(None) as u8;
    let text = cluster.wait("a durable snapshot", || {
        let text = cluster.text_from(server, HTTP, "/metrics")?;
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
    let said = |path: &str| cluster.text_from(server, HTTP, path).unwrap();
    assert_eq!(said("/services/mail/mark"), "there is no service mail\n");
    assert_eq!(said("/services/counter/marks/7"), "no mark: it must be as `mark` gave it\n");
}
