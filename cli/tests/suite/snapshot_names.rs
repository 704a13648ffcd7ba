//! Every command that takes a snapshot, with every way to name one.

use std::fs;
use std::process::{Command, Output};

use jiff::Timestamp;
use serde_json::{Value, json};
use sustain_proto::{NodeId, Term, TermOrigin};
use sustain_store::{PushLineage, PushRequest, Store, StoreOptions};
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::disk_files::shell;
use crate::support::{Bench, snapctl};

/// How a command shows which snapshot it has chosen.
#[derive(Clone, Copy)]
enum Proof {
    /// Its result has the ID at this JSON pointer.
    Id(&'static str),
    /// It prints the same as for the full ID.
    AsForId,
    /// It accepts only IDs and pins, and names the snapshot on either stream.
    Branch,
    /// It succeeds only for the newest snapshot.
    Newest,
}

/// Where a command works.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Anywhere,
    /// It needs a service of a cluster, which it names in another argument.
    Service,
    /// It needs pushed files, which it names in another argument.
    Files,
}

const COMMANDS: [(&str, Scope, Proof); 13] = [
    ("ls {}:/", Scope::Anywhere, Proof::Id("/snapshot")),
    ("cp {}:/ copy --force", Scope::Anywhere, Proof::Id("/snapshot")),
    ("gather {} --to gathered --force", Scope::Anywhere, Proof::Id("/snapshot")),
    ("export {} --to image.raw --yes", Scope::Anywhere, Proof::Id("/snapshot")),
    ("diff {} web@latest", Scope::Anywhere, Proof::Id("/before")),
    ("diff web@latest {}", Scope::Anywhere, Proof::Id("/after")),
    ("cat {} stamp", Scope::Anywhere, Proof::AsForId),
    ("verify {} --json", Scope::Anywhere, Proof::AsForId),
    ("pin {}", Scope::Anywhere, Proof::Id("/snapshot")),
    ("rollback web --dry-run --to {}", Scope::Service, Proof::Id("/to/snapshot")),
    ("declare-lost web {}", Scope::Service, Proof::Branch),
    ("resolve web --keep {}", Scope::Service, Proof::Branch),
    ("push web --region disk0=disk --changed disk0=list --since {}", Scope::Files, Proof::Newest),
];

/// A store or a node that has snapshots of `web`.
struct Subject<'a> {
    bench: &'a Bench,
    option: String,
    scope: Scope,
}

/// One way to name a snapshot.
struct Form {
    name: String,
    id: String,
    is_relative: bool,
}

impl Subject<'_> {
    fn command(&self, words: &str, name: &str) -> Command {
        let mut command = snapctl();
        // The daemon is in another time zone than its caller.
        command.current_dir(self.bench.path("")).env("TZ", "EAST-5").arg(&self.option);
        command.args(words.split(' ').map(|word| word.replace("{}", name)));
        command
    }

    fn run(&self, words: &str, name: &str) -> Output {
        self.command(words, name).output().unwrap()
    }

    fn json(&self, words: &str, name: &str) -> Value {
        let output = self.command(words, name).arg("--json").output().unwrap();
        assert!(output.status.success(), "{words} with {name}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// The names of the last snapshot but one, followed by those of the last.
    fn forms(&self, scope: Scope) -> Vec<Form> {
        let log = self.json("log web", "");
        let [.., older, newest] = &log.as_array().unwrap()[..] else { panic!("{log}") };
        let id = older["id"].as_str().unwrap();
        let newest = newest["id"].as_str().unwrap();
        let time = Timestamp::from_millisecond(older["time_ms"].as_i64().unwrap()).unwrap();
        let local = jiff::tz::offset(5).to_datetime(time);
        let mut forms = Vec::new();
        for (when, id, is_relative) in [
            (id, id, false),
            (&id[..9], id, false),
            (&id[..9].to_uppercase(), id, false),
            ("good", id, false),
            ("2001-01-01", id, false),
            ("-1", id, true),
            (&time.to_string(), id, true),
            (&format!("{} {}", local.date(), local.time()), id, true),
            (&local.time().to_string(), id, true),
            ("1ms ago", newest, true),
            ("latest", newest, true),
        ] {
            forms.push(Form { name: format!("web@{when}"), id: id.to_owned(), is_relative });
            if !is_relative || scope != Scope::Anywhere {
                forms.push(Form { name: when.to_owned(), id: id.to_owned(), is_relative });
            }
        }
        forms
    }

    fn check_all(&self) {
        self.json("pin web@-1 --name good", "");
        self.json("pin web@-1 --name 2001-01-01", "");
        for (words, scope, proof) in COMMANDS {
            if scope != Scope::Anywhere && scope != self.scope {
                continue;
            }
            let forms = self.forms(scope);
            for form in &forms {
                self.check(words, proof, form, &forms.last().unwrap().id);
            }
            // Each command keeps the code that it was released with. `ls` and `cp` share that of `export`.
            let is_missing = ["export", "declare-lost", "ls", "cp"].iter().any(|it| words.starts_with(it));
            let unknown = if is_missing { 10 } else { 2 };
            let too_old = if matches!(proof, Proof::Branch) { unknown } else { 10 };
            for (name, code) in
                [("web@unknown", unknown), ("web@2002-02-02", too_old), ("web@25:00", 2), ("web@", unknown)]
            {
                let output = self.run(words, name);
                assert_eq!(output.status.code(), Some(code), "{words} with {name}: {output:?}");
            }
        }
    }

    fn check(&self, words: &str, proof: Proof, Form { name, id, is_relative }: &Form, newest: &str) {
        if let Proof::Id(pointer) = proof {
            assert_eq!(self.json(words, name).pointer(pointer), Some(&json!(id)), "{words} with {name}");
            return;
        }
        let output = self.run(words, name);
        let text = format!("{output:?}");
        let code = output.status.code();
        let holds = match proof {
            Proof::AsForId => code == Some(0) && timeless(&output) == timeless(&self.run(words, id)),
            Proof::Branch if name.starts_with('-') => code == Some(2),
            Proof::Branch if *is_relative => code != Some(0) && text.contains("does not identify a branch"),
            Proof::Newest if id == newest => code == Some(0),
            Proof::Newest => text.contains("other than the newest"),
            Proof::Branch | Proof::Id(_) => text.contains(&id[..12]),
        };
        assert!(holds, "{words} with {name}: {text}");
    }
}

/// The standard output, without the field that says how long the command took.
fn timeless(output: &Output) -> Vec<&str> {
    std::str::from_utf8(&output.stdout)
        .unwrap()
        .split(',')
        .filter(|field| !field.contains("seconds"))
        .collect()
}

#[test]
fn every_command_accepts_every_name_of_a_snapshot() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, "mke2fs -q -text4 disk 256k; touch list");
    for stamp in ["a", "bb", "ccc"] {
        bench.push(
            "web",
            &[("disk0", &bench.path("disk")), ("stamp", &bench.write("stamp", stamp.as_bytes()))],
        );
    }
    Subject { bench: &bench, option: "--store=store".to_owned(), scope: Scope::Files }.check_all();

    let programs = example(&bench);
    let disk = bench.path("disk");
    let regions =
        format!(r#"cp {} "$SUSTAIN_SNAPSHOT/disk0"; date +%s%N >"$SUSTAIN_SNAPSHOT/stamp""#, disk.display());
    fs::write(bench.path("regions"), regions + "\n").unwrap();
    shell(&bench, "sed -i '/^set -eu/r regions' programs/snapshot");
    let mut cluster = Cluster::planned(1, &[]);
    cluster.allow(0, &["command-driver"]);
    cluster.spawn(0);
    // With this interval only commands cause snapshots, and once the service has stopped, none does.
    cluster.create_example(0, "web", &programs, &["--interval", "1h"]);
    cluster.try_at(0, &["service", "restart", "web", "--yes"]).unwrap();
    cluster.try_at(0, &["service", "stop", "web", "--yes"]).unwrap();
    let option = format!("--config={}", cluster.config(0).display());
    let node = Subject { bench: &bench, option, scope: Scope::Service };
    node.check_all();
    cluster.kill(0);
    assert_eq!(node.json("ls good", "")["entries"][0]["name"], "lost+found");
}

#[test]
fn a_time_skips_abandoned_branches_and_a_name_stays_within_its_service() {
    let bench = Bench::new();
    let store =
        Store::open(&bench.store(), StoreOptions { create: true, ..StoreOptions::default() }).unwrap();
    let term = |counter| Term { counter, node: NodeId::from_bytes([1; 32]), nonce: counter };
    let mut ids = Vec::new();
    // Terms 2 and 3 both continue the first snapshot. Term 5 continues term 4, of which nothing is stored.
    for (counter, seq, origin) in
        [(1, 1, None), (1, 2, None), (2, 2, Some((1, 1))), (3, 2, Some((1, 1))), (5, 9, Some((4, 8)))]
    {
        let origin = origin.map(|(parent, seq)| TermOrigin { parent: term(parent), seq });
        let lineage = PushLineage::Explicit { term: term(counter), origin, parents: Vec::new(), seq };
        let request =
            PushRequest { service: "web".parse().unwrap(), lineage, time_ms: ids.len() as u64 * 1_000 };
        ids.push(store.begin_push(request).unwrap().commit().unwrap().snapshot);
    }
    for (second, expected) in [0, 0, 0, 3, 4].into_iter().enumerate() {
        let pin = bench.json(&[
            "pin",
            &format!("web@1970-01-01T00:00:0{second}Z"),
            "--name",
            &format!("pin{second}"),
        ]);
        assert_eq!(pin["snapshot"], json!(ids[expected]), "second {second}");
    }
    for (name, code) in [("shop@pin0", 2), (&format!("shop@{}", ids[0]), 10)] {
        assert_eq!(bench.run(&["pin", name]).status.code(), Some(code), "{name}");
    }
}
