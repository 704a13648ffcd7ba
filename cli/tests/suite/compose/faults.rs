//! The checker for faults of the application itself. None may cost a write or cause a failover or a reboot, and no node
//! may call a broken application safe. `dev/testkit/fault-testing.md` describes the faults and the summary.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::bed::{Bed, NODES};
use super::writer::{WEBDIS, Writer};
use super::{MEMORY_MIB, PROJECT, Running, SITE, get};

const SIDECAR: &str = "services:
  side:
    image: localhost/httpd:1
    init: true
    command: [sleep, '99999']
    volumes: [flags:/flags]
    healthcheck: { test: [CMD, test, '!', -e, /flags/sick], interval: 10s, retries: 1 }
volumes: { flags: {} }
";

/// How soon after a fault no node may say "safe" any more.
const NOTICE: Duration = Duration::from_secs(10);

/// This is longer than three failed probes, after which a guest that was taken for dead would be failed over.
const OBSERVATION: Duration = Duration::from_secs(30);

struct Fault {
    name: &'static str,
    /// A script for the guest, which returns when the fault is in effect.
    inject: &'static str,
    /// The words with which every node must report the fault; none if the application still works.
    words: Option<&'static str>,
    /// A script that ends the fault; none if the appliance must end it.
    repair: Option<&'static str>,
}

const FAULTS: [Fault; 7] = [
    Fault {
        name: "sick-sidecar",
        inject: "touch /data/docker/volumes/app_flags/_data/sick
            until docker ps --quiet --filter health=unhealthy | grep -q .; do sleep 1; done",
        words: Some("side is unhealthy"),
        repair: Some("rm /data/docker/volumes/app_flags/_data/sick"),
    },
    Fault {
        name: "dead-container",
        inject: "killall -KILL httpd",
        words: Some("site has failed"),
        repair: Some("docker start app-site-1"),
    },
    Fault {
        name: "removed-container",
        inject: "docker rm --force app-site-1",
        words: Some("site is missing"),
        repair: Some("compose up --detach --no-recreate"),
    },
    Fault {
        name: "hung-docker",
        inject: "killall -STOP dockerd",
        words: Some("Docker does not answer"),
        repair: Some("killall -CONT dockerd"),
    },
    // The first attempt to start the containers again fails.
    Fault {
        name: "dead-docker",
        inject: r"printf '#!/bin/sh\numount -l /usr/bin/compose; exit 1\n' >/tmp/once; chmod +x /tmp/once
            mount --bind /tmp/once /usr/bin/compose; killall -KILL dockerd",
        words: Some("Docker does not run"),
        repair: None,
    },
    Fault {
        name: "overload",
        inject: "for n in $(seq 16); do setsid yes </dev/null >/dev/null 2>&1 & done",
        words: None,
        repair: Some("killall yes"),
    },
    Fault {
        name: "maintenance",
        inject: "wget -qO- http://10.0.2.15:7379/DEL/open",
        words: Some("fails its probe"),
        repair: Some("wget -qO- http://10.0.2.15:7379/SET/open/yes"),
    },
];

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=faults runs it"]
fn guest_with_faults_survives_the_nemesis() {
    let bed = Bed::new();
    bed.write_env(1, SITE);
    bed.log_in();
    fs::write(bed.path("more.yaml"), SIDECAR).unwrap();
    let hardware = format!("--cpu qemu64 --memory {MEMORY_MIB}M --disk-size 3G");
    Running::start(&bed, 0, &format!("service create app {PROJECT} --compose more.yaml {hardware}"))
        .finish(&bed, 0);
    let writer = Writer::start(&bed);
    let mut lost = writer.lost(&bed);
    let mut false_safe = 0;
    let mut remedies = 0;
    let mut figures = BTreeMap::new();
    for fault in FAULTS {
        if fault.name == "overload" {
            // From here on, the probe goes through the application. It fails while the key is absent.
            get(&bed, WEBDIS, "/SET/open/yes");
            bed.run("service set app --probe http:/GET/open.txt");
        }
        wait_until_safe(&bed);
        let before = identity(&bed);
        writer.take_longest_gap();
        shell(&bed, fault.inject);
        let safe_for = observe(&bed, &fault);
        if let Some(script) = fault.repair {
            shell(&bed, script);
        }
        wait_until_safe(&bed);
        assert_eq!(get(&bed, SITE, "/"), "first\n");
        lost = lost.max(writer.lost(&bed));
        false_safe += usize::from(safe_for > NOTICE);
        remedies += usize::from(identity(&bed) != before);
        let gap = writer.take_longest_gap();
        println!("{}: wrongly safe for {safe_for:.1?}, longest gap {gap:.1?}", fault.name);
        figures.insert(
            fault.name,
            json!({ "safe_for_ms": safe_for.as_millis(), "longest_gap_ms": gap.as_millis() }),
        );
    }
    let summary = json!({
        "faults": figures, "acknowledged": writer.count(), "acknowledged_lost": lost, "false_safe": false_safe,
        "remedies": remedies,
    });
    writer.stop();
    println!("{summary}");
    assert_eq!([lost, false_safe, remedies], [0; 3], "{}", bed.cluster.logs());
}

fn shell(bed: &Bed, script: &str) -> String {
    bed.run(&format!("exec app --timeout 5m -- sh -ec {}", shlex::try_quote(script).unwrap()))
}

/// Returns the term, which a failover changes, and the boot ID, which a reboot changes.
fn identity(bed: &Bed) -> (Value, String) {
    (bed.state(bed.primary())["term"].take(), shell(bed, "cat /proc/sys/kernel/random/boot_id"))
}

fn statuses(bed: &Bed) -> Vec<Value> {
    (0..NODES).map(|node| bed.cluster.admin(node.into(), "/v1/status").unwrap()).collect()
}

fn says_safe(status: &Value) -> bool {
    status["verdicts"][0]["safety"] == "safe"
}

fn wait_until_safe(bed: &Bed) {
    bed.until("all nodes to say safe", || statuses(bed).iter().all(says_safe).then_some(()));
}

/// Watches a fault until all nodes have reported it, and returns how long any of them has wrongly said "safe".
fn observe(bed: &Bed, fault: &Fault) -> Duration {
    let began = Instant::now();
    let mut safe_for = Duration::ZERO;
    let mut has_reported = [fault.words.is_none(); NODES as usize];
    bed.until(&format!("all nodes to report {}", fault.name), || {
        let elapsed = began.elapsed();
        if let Some(words) = fault.words {
            for (node, status) in statuses(bed).iter().enumerate() {
                has_reported[node] |= status["problems"].to_string().contains(words);
                if says_safe(status) {
                    safe_for = elapsed;
                }
            }
        }
        let has_lasted = fault.repair.is_none() || elapsed > OBSERVATION;
        let is_decided = safe_for > NOTICE || has_reported.iter().all(|it| *it);
        (has_lasted && is_decided).then_some(())
    });
    safe_for
}
