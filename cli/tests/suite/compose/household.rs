//! A Docker host with Caddy, Radicale, Gitea and PostgreSQL moves in, and lives through failures, updates and the loss
//! of all machines. `make test-compose` runs it.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;
use sustain_testkit::outside::Subnet;
use sustain_testkit::process::{Process, output, set_environment};

use super::bed::{Bed, NODES, TIMEOUT};
use super::{Running, assert_has};
use crate::support::PROGRAM;

const CREATE: &str = "service create home --stacks stacks --memory 1536M --cpu qemu64 --health-timeout 20m \
    --import-volume git/database=old/database --import-volume git/repositories=old/repositories \
    --import-volume calendar/collections=old/collections --image-archive gitea-images/caddy.tar \
    --image-archive gitea-images/gitea.tar --image-archive gitea-images/postgres.tar";

/// The kinds of write. Each has its client, and a file that lists the acknowledged ones.
const KINDS: [&str; 2] = ["events", "issues"];

/// Moves the tag of Radicale's image.
fn publish(bed: &Bed, version: u32) {
    bed.script(&format!(
        r#"image=$(buildah from docker-archive:gitea-images/radicale.tar)
        buildah config --port 5232 --label org.opencontainers.image.version={version}.0 $image
        buildah commit --rm --authfile .docker/config.json $image docker://$REGISTRY/radicale"#
    ));
}

fn acknowledged(bed: &Bed, kind: &str) -> Vec<String> {
    fs::read_to_string(bed.path(kind)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Waits until both clients have written again. The time covers a boot of the emulated guest and of its containers.
fn await_writes(bed: &Bed) {
    for kind in KINDS {
        let wanted = acknowledged(bed, kind).len() + 3;
        bed.cluster.wait_up_to(2 * TIMEOUT, kind, || (acknowledged(bed, kind).len() >= wanted).then_some(()));
    }
}

/// All events, refs and issues, as clients read them through Caddy.
fn read(bed: &Bed) -> String {
    let mut client = bed.shell(&format!("household/client read {}", Subnet::Ipv4.node(0)));
    bed.cluster.wait_up_to(2 * TIMEOUT, "the applications", || {
        std::thread::sleep(Duration::from_secs(5));
        output(&mut client).ok()
    })
}

/// Returns what the old host held.
fn move_in(bed: &Bed, mode: &str) -> String {
    bed.log_in();
    bed.script(
        r#"ln -s "$SOURCE/../testdata/compose/gitea" "$SOURCE/../testdata/compose/household" "$TARGET/gitea-images" .
        cp -r household/stacks .; echo "REGISTRY=$REGISTRY" >stacks/calendar/.env
        mkdir old; gitea/on-host gitea-images old seed; household/client seed"#,
    );
    publish(bed, 1);
    let original =
        bed.script("seq -f 'event old-%g' 200 | LC_ALL=C sort; gitea/on-host gitea-images old describe");
    println!("{}", Running::start(bed, 0, &format!("{CREATE} --durability {mode}")).finish(bed, 0));
    let authority = bed.run("exec home -c caddy -- cat /data/caddy/pki/authorities/local/root.crt");
    fs::write(bed.path("authority.pem"), authority).unwrap();
    assert_eq!(read(bed), original);
    bed.script("mv stacks original-stacks");
    original
}

/// Installs a newer image, and then tries settings with which Radicale exits. Neither uses the first node.
fn update(bed: &Bed) {
    publish(bed, 2);
    let printed = Running::start(bed, 1, "service update home").finish(bed, 0);
    assert_has(&printed, "(2.0) in place of 1.0");
    await_writes(bed);
    output(&mut bed.snapctl(2, "service checkout home edited")).unwrap();
    bed.script("sed -i 's/= htpasswd/= htpassword/' edited/calendar/settings/config");
    let printed = Running::start(bed, 2, "service update home --compose edited/calendar").finish(bed, 1);
    println!("{printed}");
    for part in ["htpassword", "the update was undone"] {
        assert_has(&printed, part);
    }
    await_writes(bed);
}

/// Loses all nodes, and recovers on an empty machine that has the address of the first.
fn recover(bed: &mut Bed) {
    let archive = bed.path("archive");
    for node in 0..NODES {
        let words = format!("archive set {} --recovery-to recovery-{node}", archive.display());
        output(&mut bed.snapctl(node, &words)).unwrap();
    }
    Running::start(bed, bed.primary(), "archive run").finish(bed, 0);
    for node in 0..NODES.into() {
        bed.cluster.kill(node);
    }
    for node in 0..NODES.into() {
        fs::remove_dir_all(bed.cluster.config(node).with_file_name("")).unwrap();
    }
    let mut recover = bed.cluster.command(0, PROGRAM.as_ref());
    set_environment(&mut recover);
    recover.current_dir(bed.path("")).args(["recover", "recovery-0", "--dir", "node-1", "--yes", "--from"]);
    println!(
        "{}",
        output(recover.arg(archive).arg(format!("--address={}", bed.cluster.address(0)))).unwrap()
    );
    bed.start(0);
}

/// The checkout has the files that moved in, and Docker's own Compose accepts them.
fn check_out(bed: &Bed) {
    output(&mut bed.snapctl(0, "service checkout home out")).unwrap();
    bed.script(
        "diff -r original-stacks out
        for project in out/*; do appliance/docker-compose --project-directory $project config --quiet; done",
    );
}

fn live(mode: &str) {
    let began = Instant::now();
    let done = |step: &str| println!("{:4} s: {step}", began.elapsed().as_secs());
    let mut bed = Bed::new();
    let original = move_in(&bed, mode);
    done("moved in");

    let nodes = Vec::from_iter((0..NODES).map(|node| Subnet::Ipv4.node(node).to_string())).join(" ");
    let mut clients = KINDS.map(|kind| {
        let mut client = bed.shell(&format!("exec household/client write {kind} {nodes}"));
        Process::start_logged(&mut client, &bed.path("clients.log")).unwrap()
    });
    bed.wait_until_protected();
    await_writes(&bed);
    bed.kill(bed.primary());
    done("killed the primary");
    await_writes(&bed);
    done("both clients have written again");
    update(&bed);
    done("updated, and undid a bad update");
    fs::write(bed.path("stop"), "").unwrap();
    bed.until("the clients' end", || clients.iter_mut().all(Process::has_exited).then_some(()));

    let held = read(&bed);
    let written = KINDS.map(|kind| acknowledged(&bed, kind)).concat();
    let expected = written.iter().map(String::as_str).chain(original.lines());
    let lost = Vec::from_iter(expected.filter(|end| !held.lines().any(|line| line.ends_with(end))));
    assert_eq!(lost, [""; 0]);
    recover(&mut bed);
    assert_eq!(read(&bed), held);
    done("recovered");
    check_out(&bed);
    println!("{}", json!({ "mode": mode, "acknowledged": written.len(), "acknowledged_lost": lost.len() }));
}

#[test]
#[ignore = "needs the appliance, the applications' images and root; make test-compose SLICE=home-sync runs it"]
fn guest_in_sync_mode_survives_the_nemesis() {
    live("sync");
}

#[test]
#[ignore = "needs the appliance, the applications' images and root; make test-compose SLICE=home-disk runs it"]
fn guest_in_disk_mode_survives_the_nemesis() {
    live("disk");
}
