//! Kills nodes at random moments while clients increment the counter.

#![expect(clippy::print_stdout, reason = "the timeline and the summary are the test's output")]

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use sustain_testkit::report::percentile;

use crate::cluster::Cluster;
use crate::counter::load::Load;
use crate::counter::{Counter, SYNC, TIMEOUT};
use crate::layouts;
use crate::support::PROGRAM;

const NODES: [usize; 3] = [0, 1, 2];

#[derive(Debug, Clone, Copy)]
enum Victim {
    Primary,
    Standby,
    /// The primary, and then its successor during the takeover.
    Successor,
    All,
}

struct Soak {
    counter: Counter,
    load: Load,
    /// A kill of all nodes at once counts as one.
    kills: u64,
    /// From each round's first kill until a new increment was acknowledged, unless a standby was killed.
    outages_ms: Vec<f64>,
}

impl Soak {
    /// Takes the same amount of randomness whatever the cluster does, so that a seed determines the schedule.
    fn round(&mut self, random: &mut StdRng, kills_left: u64) {
        let victim = match random.random_range(0..100) {
            0..6 => Victim::All,
            6..20 if kills_left >= 2 => Victim::Successor,
            20..35 => Victim::Standby,
            _ => Victim::Primary,
        };
        let [before, during] =
            [600_000, 150_000].map(|most| Duration::from_micros(random.random_range(0..most)));
        let (standby, returns_early) = (random.random_range(0..2_usize), random.random_ratio(1, 3));
        sleep(before);
        let primary = self.counter.primary();
        let standbys = [1, 2].map(|offset| (primary + offset) % 3);
        let mut down = match victim {
            Victim::Primary | Victim::Successor => vec![primary],
            Victim::Standby => vec![standbys[standby]],
            Victim::All => NODES.to_vec(),
        };
        self.counter.kill_all(&down);
        let killed = Instant::now();
        self.kills += 1;
        if matches!(victim, Victim::Successor) {
            down.push(self.successor(standbys).unwrap_or(standbys[standby]));
            sleep(during);
            self.counter.kill(down[1]);
            self.kills += 1;
        }
        let (since, returns_early) = (Instant::now(), returns_early || down.len() > 1);
        if returns_early {
            down.iter().for_each(|node| self.counter.restart(*node));
        }
        let what = format!("an increment after kill {} ({victim:?}, nodes {down:?} from 0)", self.kills);
        let outage_ms = (self.counter.until(&what, || self.load.first_answer(since)) - killed).as_millis();
        if !returns_early {
            self.counter.restart(down[0]);
        }
        if !matches!(victim, Victim::Standby) {
            self.outages_ms.push(outage_ms as f64);
        }
        println!(
            "kill {:3}: {victim:?}, answered after {outage_ms} ms, lost {}",
            self.kills,
            self.load.lost().len()
        );
    }

    /// The node that begins to take over. It is polled often, because a takeover is short.
    fn successor(&self, standbys: [usize; 2]) -> Option<usize> {
        let is_elected = |node: &usize| {
            matches!(self.counter.service(*node)["role"].as_str(), Some("gathering" | "restoring" | "server"))
        };
        (0..500).find_map(|_| {
            sleep(Duration::from_millis(10));
            standbys.into_iter().find(is_elected)
        })
    }
}

pub(crate) fn variable<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str, default: T) -> T {
    std::env::var(name).ok().filter(|text| !text.is_empty()).map_or(default, |text| text.parse().unwrap())
}

#[test]
#[ignore = "takes ten minutes; make soak-sync runs it"]
fn guest_survives_the_nemesis() {
    let (kills, seed) = (variable("SUSTAIN_SYNC_KILLS", 300), variable("SUSTAIN_SYNC_SEED", 1));
    let snapctl = variable("SUSTAIN_FAULTS_SNAPCTL", PathBuf::from(PROGRAM));
    let (started, mut random) = (Instant::now(), StdRng::seed_from_u64(seed));
    let cluster = Cluster::planned_with(&snapctl, &std::env::temp_dir(), 3, &[]);
    for node in 0..3 {
        let config = std::fs::read_to_string(cluster.config(node)).unwrap();
        std::fs::write(cluster.config(node), config + "\n[timing]\nprofile = \"fast\"\n").unwrap();
    }
    let cluster = layouts::started(cluster);
    let counter = Counter::create(cluster, TIMEOUT, &SYNC);
    counter.wait_for_voters(3);
    let (_, boot) = counter.read("/peek");
    let mut soak = Soak { load: counter.load(&NODES), counter, kills: 0, outages_ms: Vec::new() };
    let result = catch_unwind(AssertUnwindSafe(|| {
        while soak.kills < kills && soak.load.lost().is_empty() {
            soak.round(&mut random, kills - soak.kills);
        }
        soak.counter.expect_service(&soak.load, &NODES);
        assert_eq!(soak.counter.read("/peek").1, boot, "the guest was rebooted");
        soak.counter.wait_for_voters(3);
    }));
    let outage = |percent| percentile(&soak.outages_ms, percent);
    let summary = json!({
        "kills": soak.kills, "acknowledged": soak.load.acknowledged(), "acknowledged_lost": soak.load.lost().len(),
        "outage_ms_median": outage(50), "outage_ms_p90": outage(90), "outage_ms_p99": outage(99),
        "outage_ms_max": outage(100), "passed": result.is_ok(), "seed": seed, "seconds": started.elapsed().as_secs(),
    });
    println!("{summary}");
    result.unwrap_or_else(|panic| resume_unwind(panic));
}
