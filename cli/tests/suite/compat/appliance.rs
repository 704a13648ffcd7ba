//! Observes the commands for Compose applications with a released appliance, which a guest keeps after an upgrade.
//!
//! The counter guest runs the release's own scripts and helper. `testdata/docker-double` takes the place of Docker.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use sustain_node::admin::services::{Editable, SetCall, upload};
use sustain_node::config::Bytes;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::process::{Process, output};
use sustain_testkit::releases::{Release, unpack};

use super::daemons::TIMEOUT;
use super::surface::Surface;
use crate::cluster::Cluster;
use crate::counter::post;
use crate::disk_files::shell;
use crate::support::{Bench, PROGRAM, guest, run_of};
use crate::upgrade::released_snapctl;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const SOURCES: &str = "appliance.tar.gz";
const LINES: &str = "appliance.txt";
const TOKEN: &str = "secret-of-the-project";

struct Application {
    cluster: Cluster,
    bench: Bench,
}

impl Application {
    fn start(program: &Path, release: &Release) -> Self {
        let bench = Bench::new();
        unpack(&release.record(SOURCES), &bench.path(""));
        let mut build = Command::new(Path::new(REPOSITORY).join("testdata/docker-double/build"));
        output(build.current_dir(bench.path(""))).unwrap();
        let application = Self::with_disk(program, bench, 2);
        application
            .cluster
            .wait("the guest agent", || output(&mut application.command("exec app -- true")).ok());
        application.run("exec app -- /data/start");
        application
    }

    /// Creates the service from the bench's file `disk`.
    fn with_disk(program: &Path, bench: Bench, nodes: u8) -> Self {
        let mut cluster = Cluster::planned_with(program, &std::env::temp_dir(), nodes, &[]);
        (0..nodes).for_each(|node| cluster.spawn(node));
        cluster.wait_for_peers(0);
        let application = Self { cluster, bench };
        application.create();
        application
    }

    /// Uses the admin API, because `service create --compose` takes no kernel.
    fn create(&self) {
        let vm = json!({ "memory": "128MiB", "kernel": "kernel", "initramfs": "initramfs", "disk": "disk" });
        let service = json!({ "name": "app", "first-server": "node-1", "interval": "5s", "vm": vm });
        let hardware = json!({ "disk-size": "3GiB" });
        let options = json!({ "compose": true });
        let spec =
            json!({ "adapts-tolerance": true, "service": service, "options": options, "hardware": hardware });
        let mut files = vec![json!({ "spec": spec, "waits_for_snapshot": false }).to_string().into_bytes()];
        for path in [guest().join("vmlinuz"), guest().join("initramfs.cpio.gz"), self.bench.path("disk")] {
            files.push(fs::read(path).unwrap());
        }
        let parts: Vec<_> = files.iter().flat_map(|file| [upload::part(file), upload::part(&[])]).collect();
        let body = parts.concat();
        let mut stream = UnixStream::connect(self.cluster.admin_socket(0)).unwrap();
        stream.set_read_timeout(Some(2 * TIMEOUT)).unwrap();
        write!(stream, "POST /v1/services/create HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len())
            .unwrap();
        // A refusal closes the connection early, and the response says why.
        let sent = stream.write_all(&body);
        let mut response = String::new();
        let received = stream.read_to_string(&mut response);
        assert!(response.contains(" 200 OK"), "{sent:?}, {received:?}: {response}\n{}", self.cluster.logs());
    }

    fn command(&self, line: &str) -> Command {
        let host = self.bench.path("host");
        let mut command = run_of(&self.cluster.programs[0]);
        command.env("PATH", format!("{}:{}", host.display(), std::env::var("PATH").unwrap()));
        command.env("SUSTAIN_APPLIANCE_DIR", host).env("TOKEN", TOKEN).current_dir(self.bench.path(""));
        command.arg("--config").arg(self.cluster.config(0)).args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> String {
        output(&mut self.command(line)).unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.logs()))
    }

    /// Updates to a project with an image, a mount, a port and a secret, whose container gets this state.
    fn update(&self, surface: &mut Surface, state: &str) -> Value {
        let web = json!({
            "image": "web",
            "volumes": [{ "type": "bind", "source": "./site", "target": "/site" }],
            "ports": [{ "target": 80, "published": "8080" }],
            "secrets": [{ "source": "token" }],
        });
        let project =
            json!({ "services": { "web": web }, "secrets": { "token": { "environment": "TOKEN" } } });
        self.bench.write("compose.json", project.to_string().as_bytes());
        fs::create_dir_all(self.bench.path("site")).unwrap();
        self.bench.write("site/state", state.as_bytes());
        let mut command = self.command("service update app --compose compose.json");
        surface.run(&format!("service update ({state})"), &mut command)
    }
}

fn observe(application: &Application) -> Surface {
    let cluster = &application.cluster;
    let mut surface = Surface::default();
    let other = json!({ "services": { "web": { "image": "web", "ports": [{ "target": 80, "published": "8081" }] } } });
    application.bench.write("other.json", other.to_string().as_bytes());
    let plan = "service create other --compose other.json --dry-run";
    surface.run_successfully(plan, &mut application.command(plan));
    let updated = application.update(&mut surface, "healthy");
    assert!(updated["pinned"].is_string(), "{updated}\n{}", cluster.logs());
    let undone = application.update(&mut surface, "unhealthy");
    assert!(undone["undone"].to_string().contains("web is unhealthy"), "{undone}\n{}", cluster.logs());
    assert_eq!(application.run("exec app -- cat /data/files/project/site/state"), "healthy");

    for (line, arguments) in [
        ("logs app --tail 3 web", "--tail=3 -- web"),
        ("exec app --container web --env A=b -- id", "--env=A=b -- web id"),
    ] {
        let printed = application.run(line);
        assert!(printed.contains(&format!("{arguments} {TOKEN}")), "{line}: {printed}");
    }
    for line in ["service update app --compose compose.json --dry-run", "cp compose.json app:/tmp"] {
        surface.run_successfully(line, &mut application.command(line));
    }
    for file in application.run("exec app -- ls /data/current/").lines() {
        surface.add(format!("a revision has {file}"));
    }
    for file in ["record.json", "compose.json"] {
        let contents = application.run(&format!("exec app -- cat /data/current/{file}"));
        surface.add_json(&format!("{file}: $"), &serde_json::from_str(&contents).unwrap());
    }
    let reported = cluster.wait("the monitor's report", || {
        let reported = cluster.status(1)?["services"][0]["application"].clone();
        (reported["containers"][0]["state"] == "healthy").then_some(reported)
    });
    surface.add_json("status: $.services[].application", &reported);
    surface
}

fn copy_in(application: &Application) {
    let numbers: String = (0..60_000).map(|number| format!("{number}\n")).collect();
    application.bench.write("site/-$(a)", numbers.as_bytes());
    application.run("cp site app:/data");
    application.run("exec app -- cp /data/site/state /data/site/own");
    application.bench.write("site/state", b"healthy");
    let refused = output(&mut application.command("cp site app:/data")).unwrap_err().to_string();
    assert!(refused.contains("/data/site exists"), "{refused}");
    application.run("exec app -- chown 70 /data/site/state");
    application.run("cp --force site app:/data/");
    assert_eq!(application.run("exec app -- stat -c %u /data/site/state").trim(), "70");
    assert_eq!(application.run("exec app -- ls -A /data/site").trim(), "-$(a)\nown\nstate");
    assert!(application.run("exec app -- cat /data/site/-$(a) /data/site/state") == numbers + "healthy");
    application.run("exec app -- ln -s site/own /data/state");
    application.run("exec app -- chmod 600 /data/site/own");
    application.run("cp --force site/state app:/data");
    assert_eq!(application.run("exec app -- stat -c %a /data/site/own").trim(), "600");
    assert_eq!(application.run("exec app -- cat /data/site/own"), "healthy");
}

/// The command ends well while the new version is on trial, but what it has written is gone afterwards.
fn a_command_fails_with_the_update_that_undoes_it(application: &Application) {
    let script = "touch /data/begun; until grep -q un /data/files/project/site/state; do sleep 0.1; done";
    let mut command = application.command("exec app -- sh -c");
    let mut running = command.arg(script).spawn().unwrap();
    application
        .cluster
        .wait("the command", || output(&mut application.command("exec app -- ls /data/begun")).ok());
    assert!(application.update(&mut Surface::default(), "unhealthy")["undone"].is_string());
    assert_eq!(running.wait().unwrap().code(), Some(12));
}

fn update_without_a_registry(application: &Application) {
    let path = application.bench.path("compose.json");
    let mut project: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    project["services"]["web"]["image"] = "web:1@sha256:f".into();
    fs::write(&path, project.to_string()).unwrap();
    application.run("service update app --compose compose.json");
    application.bench.write("host/skopeo", b"#!/bin/sh\nexit 1\n");
    application.bench.write("site/more", b"new");
    application.run("service update app --compose compose.json");
    assert_eq!(application.run("exec app -- cat /data/files/project/site/more"), "new");
}

/// As after a failover in disk mode, the agent is absent at first, then Docker, and then the containers.
fn logs_are_followed_through_a_boot(application: &Application) {
    let compose = r#"#!/bin/sh
        echo >>/data/runs
        case $(wc -l </data/runs) in
        1) echo before; until [ -e /data/boot ]; do sleep 0.1; done
           setsid sh -c 'kill $(pidof qemu-ga); sleep 3; qemu-ga --statedir=/tmp --pidfile=/tmp/pid' &>/dev/null &
           sleep 600 ;;
        2) echo 'Docker does not run' >&2; exit 1 ;;
        3) ;;
        *) echo after; sleep 600 ;;
        esac"#;
    output(application.command("exec app -- sh -c").args([r#"echo "$0" >/usr/bin/compose"#, compose]))
        .unwrap();
    let path = application.bench.path("followed");
    let mut follower = Process::start_logged(&mut application.command("logs app -f"), &path).unwrap();
    let printed = || fs::read_to_string(&path).unwrap();
    application.cluster.wait("the first line", || printed().contains("before").then_some(()));
    // The agent may end before it answers.
    application.command("exec app -- touch /data/boot").output().unwrap();
    application.cluster.wait("the next line", || {
        assert!(!follower.has_exited(), "{}", printed());
        printed().contains("after").then_some(())
    });
    assert_eq!(printed(), "before\nreconnecting to app\nafter\n");
    application.run("service stop app --force --yes");
    application.cluster.wait("the end", || follower.has_exited().then_some(()));
    assert!(printed().contains("app is stopped"), "{}", printed());
}

#[test]
fn guest_with_a_released_appliance_is_updated_entered_and_monitored() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    for (index, release) in Release::matching(|it| it.appliance >= 1).iter().enumerate() {
        let application = Application::start(PROGRAM.as_ref(), release);
        observe(&application).assert_includes(&release.record(LINES));
        // No record depends on these steps, so they run only with the oldest appliance.
        if index == 0 {
            a_command_fails_with_the_update_that_undoes_it(&application);
            copy_in(&application);
            update_without_a_registry(&application);
            logs_are_followed_through_a_boot(&application);
        }
    }
}

/// An application whose system partition has the programs that a script puts into `appliance`. None of them runs.
fn with_system(script: &str) -> Application {
    let bench = Bench::new();
    shell(&bench, script);
    shell(
        &bench,
        "truncate -s 4M disk; echo start=1MiB | sfdisk --quiet --no-tell-kernel disk
         mke2fs -qF -t ext4 -O ^has_journal -d appliance/root -E offset=1048576 disk 3M",
    );
    let application = Application::with_disk(PROGRAM.as_ref(), bench, 1);
    application.cluster.wait("a snapshot", || output(&mut application.command("ls app:/usr")).ok());
    application
}

#[test]
fn guest_is_refused_a_disk_on_which_its_appliance_would_shrink_the_data() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let set = |application: &Application, size: &str| {
        let line = format!("service set app --disk-size {size} --no-restart");
        application.command(&line).output().unwrap().status.code()
    };
    let disk_bytes = |application: &Application| {
        let status = application.cluster.status(0).unwrap();
        status["services"][0]["next_hardware"]["disk_bytes"].as_u64()
    };
    let release = Release::matching(|it| it.commit.starts_with("0209fa56")).remove(0);
    let released = with_system(&format!("tar -xf '{}'", release.record(SOURCES).display()));
    assert_eq!(set(&released, "2500G"), Some(2));
    assert_eq!(disk_bytes(&released), Some(3 << 30));
    assert_eq!(set(&released, "2T"), Some(0));

    // An earlier client leaves the size pending, and so does a rollback to an earlier appliance.
    let editable = released.cluster.admin(0, "/v1/services/definition?service=app").unwrap();
    let Editable { definition, mut spec, .. } = serde_json::from_value(editable).unwrap();
    spec.hardware.disk_size = Some(Bytes::new(2_500 << 30));
    let call = serde_json::to_value(SetCall::new(definition.target(), spec)).unwrap();
    post(&released.cluster, 0, "/v1/services/set", &call, TIMEOUT)(&released.cluster);
    released.cluster.wait("the pending size", || (disk_bytes(&released) == Some(2_500 << 30)).then_some(()));
    let restarted = released.command("service restart app --force --yes").output().unwrap();
    assert_eq!(restarted.status.code(), Some(2));
    assert_eq!(set(&released, "4T"), Some(0));
    drop(released);

    let current = with_system(&format!("mkdir appliance; cp -r '{REPOSITORY}/appliance/root' appliance"));
    assert_eq!(set(&current, "2500G"), Some(0));
}

/// An entry node resets its connections after two minutes without a primary.
#[test]
#[ignore = "takes three minutes; make test-compose runs it"]
fn guest_keeps_its_connections_through_a_long_update() {
    let release = Release::matching(|it| it.appliance >= 1).into_iter().next().unwrap();
    let application = Application::start(PROGRAM.as_ref(), &release);
    let cluster = &application.cluster;
    application.run("service set app --forward 7007:7");
    // While this file exists, the appliance asks for its update to be run again.
    application.run("exec app -- touch /run/rebooting");
    let echo = |mut client: &TcpStream| -> std::io::Result<bool> {
        client.set_read_timeout(Some(TIMEOUT))?;
        client.write_all(b"ping\n")?;
        Ok(BufReader::new(client).lines().map_while(Result::ok).any(|line| line.ends_with("ping")))
    };
    let clients = [0, 1].map(|node| {
        cluster.wait("the echo", || {
            TcpStream::connect((cluster.address(node), 7007)).ok().filter(|it| echo(it).unwrap_or(false))
        })
    });
    let call = json!({ "service": "app", "revision": 1, "timeout_ms": 130_000 });
    let outcome = post(cluster, 0, "/v1/update", &call, Duration::from_secs(900))(cluster);
    assert!(outcome["undone"].to_string().contains("did not become healthy within"), "{outcome}");
    for client in &clients {
        assert!(echo(client).unwrap(), "{}", cluster.logs());
    }
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_appliance() {
    let release = Release::selected();
    let mut git = Command::new("git");
    git.current_dir(REPOSITORY).args(["archive", "--output"]).arg(release.new_record(SOURCES));
    output(git.args([&release.commit, "appliance/root/usr", "appliance/guest/src"])).unwrap();
    observe(&Application::start(&released_snapctl(), &release)).save(&release.new_record(LINES));
}
