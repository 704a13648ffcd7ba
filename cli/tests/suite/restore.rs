//! `snapctl versions`, `restore`, `service clone` and `usage`. `packaging/tests/household` has them with Docker.

#![expect(clippy::print_stdout, reason = "the test prints the times")]

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sustain_testkit::host::{Need, lacks};

use crate::counter::{Counter, SERVICE};
use crate::disk_files::{expect, push, shell};
use crate::support::Bench;

/// A guest with one container, which has a volume at `/store`.
const APPLICATION: &str = r#"
    mkdir -p root/data/docker/containers/1 root/data/docker/volumes/cal_data/_data/anna
    ln -s root/data/docker/volumes/cal_data/_data volume
    echo '{"Name": "/radicale", "MountPoints": {"/store": {"Name": "cal_data"}}}' \
        >root/data/docker/containers/1/config.v2.json"#;

fn column(list: &Value, pointer: &str) -> Value {
    list.as_array().unwrap().iter().map(|it| it.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn versions_lists_each_change_once_and_finds_a_deleted_file() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, APPLICATION);
    let mut snapshots = Vec::new();
    for change in [
        "true",
        "echo 1 >volume/anna/Dentist.ics",
        "echo other >volume/other",
        "echo 22 >volume/anna/Dentist.ics",
        "rm volume/anna/Dentist.ics",
    ] {
        shell(&bench, &format!("{change}; mke2fs -qF -text4 -d root disk 4M"));
        snapshots.push(push(&bench)["snapshot"].take());
    }
    let versions = bench.json(&["versions", "web:/store/anna/Dentist.ics"]);
    assert_eq!(column(&versions, "/contents/bytes"), json!([null, 3, 2]));
    assert_eq!(column(&versions, "/snapshot"), json!([snapshots[4], snapshots[3], snapshots[2]]));
    assert_eq!(column(&bench.json(&["versions", "web:/store/anna"]), "/contents/files"), json!([0, 1, 1, 0]));
    assert_eq!(
        column(&bench.json(&["versions", "web", "--volume", "cal/data"]), "/contents/bytes"),
        json!([6, 9, 8, 2, 0])
    );
    let found = bench.json(&["versions", "web", "--find", "dENT"]);
    assert_eq!(
        json!([found[0]["path"], found[0]["container"], found[0]["deleted"], found[0]["snapshot"], found[1]]),
        json!(["/store/anna/Dentist.ics", "radicale", true, snapshots[3], null])
    );
    for (words, code, text) in [
        (
            "versions web:/store/other -c radicale",
            0,
            "`snapctl restore web@SNAPSHOT:/store/other -c radicale`",
        ),
        ("versions web:/store/none", 10, "no snapshot has /store/none"),
        ("versions web:/etc -c radicale", 10, "only in [/store]"),
        ("versions web --find none", 10, "no snapshot has a name with none"),
        ("versions web", 2, "the path is missing"),
        ("versions web@latest:/store", 2, "without a snapshot"),
        ("versions shop:/store", 10, "no snapshot of shop"),
    ] {
        expect(&bench, words, code, text);
    }
}

#[test]
#[ignore = "make test-long runs it"]
fn long_the_versions_of_a_path_in_30_snapshots_of_100000_files_take_under_2_s() {
    let bench = Bench::new();
    let fill = "for d in $(seq 100); do mkdir volume/$d; (cd volume/$d; seq 1000 | split -l 1 -a 3 -d); done";
    shell(&bench, &format!("{APPLICATION}\n{fill}; mke2fs -qF -text4 -N 131072 -d root disk 1G"));
    for number in 1..=30 {
        let file = "/data/docker/volumes/cal_data/_data/7/x007";
        shell(&bench, &format!("debugfs -w -R 'sif {file} mtime 200001010000{number:02}' disk"));
        push(&bench);
    }
    for (words, bound) in
        [("web:/store/7/x007", 2), ("web:/store/7", 2), ("web --find x007", 20), ("web:/store", 60)]
    {
        let began = Instant::now();
        let listed = bench.json(&Vec::from_iter(["versions"].into_iter().chain(words.split(' '))));
        println!("{words}: {:.2?}", began.elapsed());
        assert!(began.elapsed() < Duration::from_secs(bound));
        assert_eq!(listed.as_array().unwrap().len(), if words.contains("--find") { 100 } else { 30 });
    }
}

/// Lists the names, owners, modes and contents below `/data/mail`.
const DESCRIBE: &str = "cd /data/mail; find . | sort | xargs stat -c '%N %u:%g %a %h'; cat new/*";

#[test]
fn guest_gets_its_files_back_and_its_past_runs_beside_it() {
    let counter = Counter::with_disk(&[]);
    let standby = counter.standbys()[0];
    let run =
        |words: &str| counter.try_at(standby, &Vec::from_iter(words.split(' '))).map_err(|it| it.to_string());
    let original = counter.shell(&format!(
        "mkdir -p /data/mail/new; cd /data/mail; echo first >new/1; echo second >new/2; ln new/1 hard; ln -s new/2 soft
        head -c 3000000 /dev/urandom >large; chown -R 7:8 new; chmod 750 new; chmod 640 new/2; {DESCRIBE}"
    ));
    run(&format!("pin {SERVICE}@latest --name kept")).unwrap();
    counter.shell("cd /data/mail; rm -r new large; echo later >added");
    assert_eq!(column(&run(&format!("versions {SERVICE} --find large")).unwrap(), "/deleted"), json!([true]));

    // Two restores were interrupted long ago. The second has the only copy of what it was replacing.
    counter.shell("cd /data/mail; mkdir -p .sustain-restore-1 .sustain-restore-2/former");
    counter.shell("touch -t 200001010000 /data/mail/.sustain-restore-*");
    run(&format!("restore {SERVICE}:/mail/new/2")).unwrap();
    assert_eq!(counter.shell("cd /data/mail; ls -d .sustain-*"), ".sustain-restore-2\n");
    let described = counter.shell("cd /data/mail; stat -c '%n %u:%g %a' new new/*; cat new/2");
    assert_eq!(described, "new 7:8 750\nnew/2 7:8 640\nsecond\n");
    for (words, reason) in [
        ("restore NAME:/mail/added", "no snapshot is named"),
        ("restore NAME:/mail/none", "no snapshot has /mail/none"),
        ("restore NAME@kept:/mail/added", "no such file"),
        ("restore NAME@kept:/mail", "loses what was added since"),
        ("restore NAME@kept:/", "rollback"),
    ] {
        let error = run(&words.replace("NAME", SERVICE)).unwrap_err();
        assert!(error.contains(reason), "{words}: {error}");
    }
    counter.shell("mkdir /data/mail/mounted; mount -t tmpfs none /data/mail/mounted");
    assert!(run(&format!("restore {SERVICE}@kept:/mail --yes")).unwrap_err().contains("is mounted at"));
    counter.shell("umount /data/mail/mounted");

    let restored = run(&format!("restore {SERVICE}@kept:/mail --yes")).unwrap();
    assert_eq!(counter.shell(DESCRIBE), original);
    assert_eq!(counter.shell("ls -A /data"), "lost+found\nmail\n");
    run(&format!("restore {SERVICE}@{}:/mail/added", restored["pinned"].as_str().unwrap())).unwrap();
    assert_eq!(counter.shell("cat /data/mail/added"), "later\n");

    let usage = run("usage").unwrap();
    let on_primary = &usage["nodes"][counter.primary()]["usage"]["services"][SERVICE];
    assert!(on_primary["memory_bytes"].as_u64() > Some(30 << 20), "{usage}");
    assert!(
        on_primary["stored_bytes"].as_u64() > Some(3_000_000) && on_primary["pins"]["kept"].is_object(),
        "{usage}"
    );

    let clone = run(&format!("service clone {SERVICE}@kept past")).unwrap();
    assert_eq!(clone["settings"]["config"]["forwards"], json!([]), "{clone}");
    assert_eq!(counter.shell_of("past", DESCRIBE), original);
    run(&format!("service delete {SERVICE} --purge --yes")).unwrap();
    run("service restart past --yes").unwrap();
    assert_eq!(counter.shell_of("past", DESCRIBE), original);
}
