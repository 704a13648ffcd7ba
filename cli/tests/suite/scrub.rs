//! Damaged packs: `verify` quarantines them, `log` and `status` report them, and peers repair them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::support::{Bench, files_below, flip, noise, snapctl};

fn packs(store: &Path) -> Vec<PathBuf> {
    files_below(&store.join("packs"))
}

fn parse(output: &Output) -> (Option<i32>, Value, String) {
    let value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), value, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_damaged_pack_is_quarantined_and_its_snapshots_are_reported() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(1, 1 << 20));
    bench.push("good", &[("ram", &bench.write("other", &noise(2, 70_000)))]);
    let good = packs(&bench.store());
    bench.push("mail", &[("ram", &ram)]);
    let pack = packs(&bench.store()).into_iter().find(|pack| !good.contains(pack)).unwrap();
    flip(&pack);
    let name = pack.file_name().unwrap().to_str().unwrap().to_owned();

    let (code, report, _) = parse(&bench.run(&["verify", "good"]));
    assert_eq!((code, report["packs"].as_u64()), (Some(0), Some(1)), "{report}");
    let (code, report, _) = parse(&bench.run(&["verify", "--dry-run"]));
    assert_eq!((code, report["set_aside"].as_array().map(Vec::len)), (Some(13), Some(0)), "{report}");
    assert!(pack.exists(), "a dry run must change nothing");
    let (code, report, _) = parse(&bench.run(&["verify", "--sample", "100%", "--rate", "100M"]));
    assert_eq!(code, Some(13));
    let quarantined = bench.store().join("aside").join(&name);
    assert_eq!(
        report["bad"][0]["path"],
        quarantined.to_str().unwrap(),
        "the report must have the pack's new path"
    );
    assert_eq!(report["set_aside"].as_array().map(Vec::len), Some(1), "{report}");
    assert_eq!(report["damaged"].as_array().map(Vec::len), Some(1), "{report}");
    assert!(!pack.exists() && quarantined.exists());

    let (code, _, warned) = parse(&bench.run(&["log", "mail"]));
    assert_eq!(code, Some(13), "{warned}");
    let (code, ..) =
        parse(&bench.run(&["gather", "mail@latest", "--to", bench.path("out").to_str().unwrap()]));
    assert_eq!(code, Some(13));
    let text = snapctl().arg("--store").arg(bench.store()).arg("verify").output().unwrap();
    let text = String::from_utf8_lossy(&text.stdout).into_owned();
    assert!(
        text.contains("it is quarantined") && text.contains("damaged, at least in part: mail number 1"),
        "{text}"
    );

    // Pushing the same data again repairs the snapshot.
    bench.push("mail", &[("ram", &ram)]);
    assert_eq!(fs::read(bench.gather("mail@latest", "again").join("ram")).unwrap(), noise(1, 1 << 20));
    let (code, report, warned) = parse(&bench.run(&["verify"]));
    assert_eq!((code, report["bad"].as_array().map(Vec::len)), (Some(0), Some(0)), "{report} {warned}");
}

#[test]
fn a_killed_verify_resumes() {
    let bench = Bench::new();
    for number in 0..12 {
        let ram = bench.write("ram", &noise(number, 60_000));
        bench.push(&format!("s{number}"), &[("ram", &ram)]);
    }
    let mut verify = snapctl();
    verify.arg("--store").arg(bench.store()).args(["verify", "--rate", "60000"]);
    let mut process = verify.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let deadline = Instant::now() + Duration::from_secs(120);
    while !bench.store().join("checked").exists() {
        assert!(
            Instant::now() < deadline && process.try_wait().unwrap().is_none(),
            "no progress was recorded"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    process.kill().unwrap();
    process.wait().unwrap();
    let report = bench.json(&["verify", "--resume"]);
    let number = |key: &str| report[key].as_u64().unwrap();
    assert!(number("packs_left_out") > 0 && number("packs") > 0, "{report}");
    assert_eq!(number("packs_left_out") + number("packs"), 12);
    assert_eq!(bench.json(&["verify"])["packs"], 12, "without --resume every pack must be checked");
    for wrong in [
        &["verify", "--sample", "0%"][..],
        &["verify", "--sample", "5%", "--resume"],
        &["verify", "--rate", "0"],
    ] {
        assert_eq!(bench.run(wrong).status.code(), Some(2), "{wrong:?}");
    }
    assert_eq!(bench.run(&["verify", "nobody@latest"]).status.code(), Some(10));
}

/// A corrupt pack is repaired from a peer before it is needed.
#[test]
fn a_scrub_finds_and_repairs_a_damaged_pack() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(3, 3 << 20));
    let mut cluster = Cluster::planned(4, &[]);
    let config = fs::read_to_string(cluster.config(1)).unwrap();
    assert!(config.contains("every = \"7d\""), "{config}");
    fs::write(cluster.config(1), config.replace("every = \"7d\"", "every = \"2s\"")).unwrap();
    (0..4).for_each(|node| cluster.spawn(node));
    let region = format!("ram={}", ram.display());
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
    let snapshot = pushed["snapshot"].as_str().unwrap().to_owned();
    let holds = |node: usize| {
        let log = cluster.at(node, &["log", "files"])?;
        let is_complete = |listed: &&Value| listed["id"] == snapshot.as_str() && listed["problem"].is_null();
        log.as_array()?.iter().find(is_complete).map(drop)
    };
    (0..3).for_each(|node| cluster.wait("the copies", || holds(node)));
    let scrub = |node: usize| Some(cluster.status(node)?["scrub"].clone());
    cluster.wait("a first pass", || scrub(2)?["full_ms"].as_u64());

    let corrupt = |node: usize| {
        let pack = packs(&cluster.config(node).with_file_name("store")).remove(0);
        let good = fs::read(&pack).unwrap();
        flip(&pack);
        (pack, good)
    };
    let wait_for_repairs = |node: usize, count: u64| {
        cluster.wait("a repaired pack", || {
            let scrub = scrub(node)?;
            (scrub["mended"] == count && scrub["bad"].as_array()?.is_empty()).then_some(())
        });
    };
    let (pack, good) = corrupt(1);
    wait_for_repairs(1, 1);
    assert_eq!(fs::read(&pack).unwrap(), good);
    assert_eq!(
        files_below(&pack.parent().unwrap().parent().unwrap().with_file_name("aside")),
        Vec::<PathBuf>::new()
    );
    assert!(cluster.log(1).contains("has been repaired"), "{}", cluster.log(1));
    cluster.wait("the snapshot again", || holds(1));

    // This node scrubs weekly, so request a check now.
    let (pack, good) = corrupt(2);
    let mut verify = snapctl();
    let verified = verify.args(["--json", "verify", "--config"]).arg(cluster.config(2)).output().unwrap();
    let (code, report, warned) = parse(&verified);
    assert_eq!(
        (code, report["set_aside"].as_array().map(Vec::len)),
        (Some(13), Some(1)),
        "{report} {warned}"
    );
    wait_for_repairs(2, 1);
    assert_eq!(fs::read(&pack).unwrap(), good);
    let shown = snapctl().args(["status", "--config"]).arg(cluster.config(2)).output().unwrap();
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(shown.contains("checked") && shown.contains("1 bad pack was repaired"), "{shown}");
}

#[test]
fn a_scrub_that_cannot_be_recorded_is_not_repeated_at_once() {
    let mut cluster = Cluster::start(1, &[]);
    let record = cluster.config(0).with_file_name("store").join("checked");
    let log = cluster.config(0).with_file_name("log");
    cluster.wait("the first scrub", || record.exists().then_some(()));
    cluster.kill(0);
    fs::remove_file(&record).unwrap();
    fs::create_dir(&record).unwrap();
    fs::remove_file(&log).unwrap();
    let began = Instant::now();
    cluster.spawn(0);
    let passes = || fs::read_to_string(&log).unwrap().matches("the store was scrubbed").count() as u64;
    cluster.wait("another scrub", || (passes() > 0 && began.elapsed().as_secs() >= 2).then_some(()));
    assert!(passes() <= 1 + began.elapsed().as_secs() / 60, "{} scrubs", passes());
}
