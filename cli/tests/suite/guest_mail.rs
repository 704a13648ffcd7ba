//! End-to-end tests of the mail guest on four daemons: two successive failovers, and a partition. `make test-mail`
//! runs them.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sustain_node::events::Happening;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::mail::{MailServer, counted_by_imap, delete_first, mailbox, send};
use sustain_vmdriver::KERNEL_ARGS_DEFAULT;

use crate::cluster::Cluster;
use crate::mail_clients::{Accepted, ExternalServer, Writer};
use crate::marks::{enable_http, http_of, mark_state};
use crate::support::{PROGRAM, processes_with, snapctl};
use crate::timeline::{Timeline, now_ms};

/// The number of messages to each of the two users before the first failure.
const MAILS: usize = 20;

/// On a disk, because the nodes' stores take a gigabyte.
const SCRATCH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

fn mail_guest() -> PathBuf {
    let directory = std::env::var_os("SUSTAIN_GUEST_MAIL_DIR")
        .map_or_else(|| Path::new(SCRATCH).join("guest-mail"), PathBuf::from);
    assert!(
        directory.join("disk.raw").exists(),
        "no guest in {}: run `make guest-mail`",
        directory.display()
    );
    directory
}

fn add_service(cluster: &Cluster, nodes: usize, more: &[&str]) {
    let guest = mail_guest();
    let mut add = snapctl();
    add.args(["service", "add", "mail", "--memory", "384M", "--cpus", "2", "--interval", "2s"]);
    add.args(["--forward", "2525:25", "--forward", "2110:110", "--forward", "2143:143"]);
    add.arg("--disk").arg(guest.join("disk.raw")).arg("--kernel").arg(guest.join("vmlinuz"));
    add.arg("--initramfs").arg(guest.join("initramfs.cpio.gz")).args(more);
    for node in 0..nodes {
        add.arg("--config").arg(cluster.config(node));
    }
    let added = add.output().unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
}

/// The mail server as reached through a node's ports.
fn mail_at(address: Ipv4Addr) -> MailServer {
    let at = |port| SocketAddr::from((address, port));
    MailServer { smtp: at(2525), pop3: at(2110), imap: at(2143) }
}

/// Prints the duration of each step.
struct Laps(Instant);

impl Laps {
    #[expect(clippy::print_stdout, reason = "measurements, shown by --nocapture")]
    fn lap(&mut self, what: &str) {
        println!("{:>8.2} s  {what}", self.0.elapsed().as_secs_f64());
        self.0 = Instant::now();
    }
}

/// Waits until both users have exactly these messages.
fn assert_has(mail: &MailServer, ids: &[String]) {
    for user in ["user1", "user2"] {
        // Accepted messages may still be in the queue.
        mail.wait_for_mails(user, ids.len());
        let mut found = mailbox(mail, user);
        found.sort();
        assert_eq!(found, ids, "{user}: every accepted message must exist exactly once");
    }
}

fn send_all(mail: &MailServer, name: &str, count: usize, ids: &mut Vec<String>) {
    for number in 0..count {
        let id = format!("{name}-{number:02}@mail.test");
        send(mail, &["user1", "user2"], &id, number);
        ids.push(id);
    }
}

#[test]
#[ignore = "takes minutes and needs the mail guest; make test-mail runs it"]
fn guest_mail_accepted_before_a_durable_snapshot_survives_two_failovers() {
    let mut cluster = Cluster::planned_with(PROGRAM.as_ref(), Path::new(SCRATCH), 4, &[]);
    add_service(&cluster, 4, &[]);
    let mail = |cluster: &Cluster, node| mail_at(cluster.address(node));
    let mut laps = Laps(Instant::now());
    (0..4).for_each(|node| cluster.spawn(node));
    let first = cluster.server(None);
    laps.lap("from the start of the nodes to the first primary");
    mail(&cluster, 3).wait_for_banner();
    laps.lap("until the mail server's banner, through another node's port");
    let mut ids = Vec::new();
    send_all(&mail(&cluster, 3), "before", MAILS, &mut ids);
    laps.lap("messages accepted");
    cluster.wait_for_durability(first);
    laps.lap("until a later snapshot was durable");

    cluster.kill_with_vm(first);
    let second = cluster.server(Some(first));
    laps.lap("from the failure to the next primary");
    mail(&cluster, 2).wait_for_banner();
    laps.lap("until the banner, through a third node's port");
    assert_has(&mail(&cluster, 2), &ids);
    laps.lap("every message found exactly once");
    // IMAP was not used before the failure, so its programs are loaded from the restored disk.
    assert_eq!(counted_by_imap(&mail(&cluster, 3), "user1"), MAILS);
    laps.lap("a mailbox read by IMAP, whose programs are loaded from the disk");
    send_all(&mail(&cluster, 3), "later", 2, &mut ids);
    kill_disk_server(&cluster);
    send_all(&mail(&cluster, 2), "later-still", 2, &mut ids);
    laps.lap("new messages accepted, with the disk server killed in between");
    cluster.wait_for_durability(second);
    laps.lap("until these were durable");

    cluster.kill_with_vm(second);
    let third = cluster.server(Some(second));
    laps.lap("from the second failure to the third primary");
    let last = if third == 3 { 2 } else { 3 };
    mail(&cluster, last).wait_for_banner();
    laps.lap("until the banner");
    assert_has(&mail(&cluster, last), &ids);
    laps.lap("every message of both terms found exactly once");
    send(&mail(&cluster, last), &["user1"], "last@mail.test", 0);
    mail(&cluster, last).wait_for_mails("user1", ids.len() + 1);
    laps.lap("a new message accepted and delivered");
}

/// Kills the cluster's only disk server process.
fn kill_disk_server(cluster: &Cluster) {
    let directory = cluster.directory().display().to_string();
    let is_server = |pid: &u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains("disk-server")
    };
    let pids: Vec<u32> = processes_with(&directory).into_iter().filter(is_server).collect();
    assert_eq!(pids.len(), 1, "one disk is served: {pids:?}");
    let pid = rustix::process::Pid::from_raw(i32::try_from(pids[0]).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
}

/// The nodes on each side of the partition. Clients use the second node of their side. Each side also has an external
/// mail server that only it can reach: `north.test` and `south.test`, listed in the guest's /etc/hosts.
const SIDES: [&[u8]; 2] = [&[0, 1], &[2, 3]];
const CLIENTS_AT: [u8; 2] = [1, 3];
const NAMES: [&str; 2] = ["north", "south"];

/// The minimum number of messages that each side accepts during the partition.
const MAILS_PER_SIDE: usize = 15;

/// A message that has reached no mailbox after this time counts as lost.
const DELIVERY: Duration = Duration::from_secs(180);

/// The time allowed for any step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A mail service in a network that can be partitioned.
struct Testbed {
    cluster: Cluster,
    timeline: Timeline,
}

impl Testbed {
    fn start() -> std::io::Result<Self> {
        let mut cluster = Cluster::planned_in_network(Path::new(SCRATCH), 4)?;
        let kernel_args = format!("--kernel-args={KERNEL_ARGS_DEFAULT} sustain.clock-behind");
        add_service(
            &cluster,
            4,
            &["--merge-helper", "/usr/local/lib/sustain/helper", "--outbound", &kernel_args],
        );
        enable_http(&cluster);
        (0..4).for_each(|node| cluster.spawn(node));
        let timeline = Timeline::start(&cluster);
        timeline.print("demo", "4 nodes, each in a network namespace; node-1 boots Postfix and Dovecot");
        let bed = Self { cluster, timeline };
        assert_eq!(bed.cluster.server(None), 0);
        bed.at(1, MailServer::wait_for_banner);
        bed.timeline.print("demo", "the mail server has booted; its clock is held ten minutes behind");
        Ok(bed)
    }

    /// Runs `work` as a client on one side, through that side's ports.
    fn at<T: Send>(&self, side: usize, work: impl FnOnce(&MailServer) -> T + Send) -> T {
        let mail = mail_at(self.cluster.address(CLIENTS_AT[side]));
        self.cluster.network().at(CLIENTS_AT[side], || work(&mail))
    }

    /// Waits until all nodes have a snapshot taken after this call.
    fn wait_for_common_snapshot(&self) {
        let from_ms = now_ms();
        self.cluster.wait("a durable snapshot", || {
            let log = self.cluster.at(3, &["log", "mail"])?;
            let is = |found: &Value| found["durable"] == true && found["time_ms"].as_u64() > Some(from_ms);
            log.as_array()?.iter().any(is).then_some(())
        });
    }
}

/// Figures 2 to 4 of the paper: the network is partitioned, both sides accept mail throughout, and the network heals.
#[test]
#[ignore = "takes minutes and needs the mail guest; make demo-mail and make test-mail run it"]
#[expect(clippy::print_stdout, reason = "the demonstration's result")]
fn guest_mail_accepted_on_both_sides_of_a_partition_is_merged() {
    let mut bed = match Testbed::start() {
        Ok(bed) => bed,
        Err(why) => {
            return assert!(lacks(Need::NetworkNamespaces), "{why}");
        }
    };
    let outside = CLIENTS_AT.map(|node| ExternalServer::start(bed.cluster.network(), node));
    let fetched = ["fetched-before@mail.test", "fetched-after@mail.test"];
    for id in fetched {
        bed.at(1, |mail| send(mail, &["user1", "user2"], id, 0));
    }
    bed.at(1, |mail| mail.wait_for_mails("user1", 2));
    bed.at(1, |mail| delete_first(mail, "user1"));
    bed.timeline.print("user1", "fetches the first of two messages");
    let writers = [0, 1].map(|side| {
        let node = CLIENTS_AT[side];
        let (mail, http) = (mail_at(bed.cluster.address(node)), http_of(&bed.cluster, node));
        Writer::start(bed.cluster.network(), node, NAMES[side], mail, http)
    });
    bed.timeline.print("clients", "on both sides now write to both users continuously");
    bed.wait_for_common_snapshot();

    partition(&mut bed, &writers);
    let waiting = [0, 1].map(|side| {
        let id = format!("from-{}@mail.test", NAMES[side]);
        bed.at(side, |mail| send(mail, &[&format!("somebody@{}.test", NAMES[1 - side])], &id, 0));
        id
    });
    bed.timeline.print("clients", "each side queues a message for a server on the other side");
    let before = writers.each_ref().map(Writer::count);
    bed.cluster.wait_up_to(TIMEOUT, "messages on both sides", || {
        let is_enough = |side: usize| writers[side].count() >= before[side] + MAILS_PER_SIDE;
        (is_enough(0) && is_enough(1)).then_some(())
    });
    assert!(outside.iter().all(|primary| primary.received().is_empty()), "the partition is not in effect");

    let healed_ms = heal(&mut bed, &writers);
    for side in [0, 1] {
        let received = || outside[side].received();
        bed.cluster.wait_up_to(TIMEOUT, "the queued message", || (!received().is_empty()).then_some(()));
        bed.timeline.print(NAMES[side], &format!("received the queued message {}", waiting[1 - side]));
    }
    let accepted: Vec<Accepted> = writers.into_iter().flat_map(Writer::stop).collect();
    let outcome = bed.outcome(&accepted, &fetched, healed_ms);
    for side in [0, 1] {
        // The yielding primary may have sent the message just before it paused. The other cannot know that, and sends
        // it again.
        let received = outside[side].received();
        assert!(received.iter().all(|id| *id == waiting[1 - side]), "{} got {received:?}", NAMES[side]);
    }
    bed.check_clock_logs();
    drop(bed);
    println!("{outcome}");
    for (what, count) in [("lost", 0), ("duplicated", 0), ("returned", 0), ("servers", 1)] {
        assert_eq!(outcome[what], count, "{what}");
    }
    assert!(outcome["accepted_durable"].as_u64() > Some(2 * MAILS_PER_SIDE as u64));
}

/// Partitions the network and waits until both sides serve. A user then deletes a message that the other side still
/// has.
fn partition(bed: &mut Testbed, writers: &[Writer; 2]) {
    let [north, south] = writers.each_ref().map(Writer::count);
    bed.cluster.network_mut().partition(&SIDES);
    let text = format!(
        "NETWORK PARTITIONED: node-1 and node-2 are north, node-3 and node-4 south; \
         accepted: {north} and {south} messages"
    );
    bed.timeline.print_and_reset_clock("demo", &text);
    let second = bed.cluster.server(Some(0));
    bed.at(1, MailServer::wait_for_banner);
    bed.timeline
        .print("demo", &format!("two mail servers: node-1 for the north, node-{} for the south", second + 1));
    bed.at(1, |mail| delete_first(mail, "user1"));
    bed.timeline.print("user1", "fetches the second message in the south; the north still has it");
}

/// Heals the network and waits for a single primary that has merged. Returns the time of healing.
fn heal(bed: &mut Testbed, writers: &[Writer; 2]) -> u64 {
    let [north, south] = writers.each_ref().map(Writer::count);
    bed.cluster.network_mut().heal();
    let healed_ms = now_ms();
    let text =
        format!("NETWORK HEALED; accepted so far: {north} messages in the north, {south} in the south");
    bed.timeline.print("demo", &text);
    let Testbed { cluster, timeline } = &*bed;
    let is_merged = |what: &Happening| matches!(what, Happening::Merged { .. });
    let service = |node: usize| Some(cluster.status(node)?["services"][0].clone());
    cluster.wait_up_to(TIMEOUT, "a durable merge", || {
        let primary = service(cluster.server(None))?;
        let standbys = (0..4).filter_map(service).filter(|service| service["role"] == "candidate").count();
        let is_one = standbys == 3 && primary["unmerged"] == json!([]);
        (is_one && timeline.last_ms(is_merged).is_some()).then_some(())
    });
    healed_ms
}

impl Testbed {
    /// The uncorrectable clock was reported once, and SINCE was translated into its time.
    fn check_clock_logs(&self) {
        let log = self.cluster.log(self.cluster.server(None));
        assert_eq!(log.matches("the guest's clock is not synchronized").count(), 1, "{log}");
        let [host_ms, guest_ms] = ["host_since_ms=", "guest_since_ms="].map(|field| {
            log.split_once(field).unwrap().1.split_whitespace().next().unwrap().parse::<u64>().unwrap()
        });
        assert!((599_000..660_000).contains(&(host_ms - guest_ms)), "{host_ms} became {guest_ms}");
    }

    /// Checks the mailboxes for every message.
    fn outcome(&self, accepted: &[Accepted], fetched: &[&str], healed_ms: u64) -> Value {
        let primary = self.cluster.server(None);
        self.cluster.wait_for_durability(primary);
        let http = http_of(&self.cluster, CLIENTS_AT[1]);
        let state_of = |mark: &String| {
            let decided = || mark_state("mail", http, mark).filter(|state| state != "pending");
            self.cluster.network().at(CLIENTS_AT[1], || self.cluster.wait("a decision on a mark", decided))
        };
        let is_durable =
            |mail: &&Accepted| mail.mark.as_ref().is_some_and(|mark| state_of(mark) == "durable");
        let durable = accepted.iter().filter(is_durable).count();
        let read = || ["user1", "user2"].map(|user| self.at(0, |mail| mailbox(mail, user)));
        let has_all = |found: &Vec<String>| accepted.iter().all(|mail| found.contains(&mail.id));
        // The last messages may not have been delivered yet.
        let (asked, mut boxes) = (Instant::now(), read());
        while !boxes.iter().all(has_all) && asked.elapsed() < DELIVERY {
            boxes = read();
        }
        let times =
            |id: &str| boxes.each_ref().map(|found| found.iter().filter(|other| *other == id).count());
        let joined_ms = self.timeline.last_ms(|what| matches!(what, Happening::Joined { .. }));
        let again = |found: &Vec<String>| found.len() - found.iter().collect::<BTreeSet<_>>().len();
        let is_server = |node: &usize| self.cluster.status(*node).unwrap()["services"][0]["role"] == "server";
        json!({
            "accepted": accepted.len(),
            "accepted_durable": durable,
            "lost": accepted.iter().filter(|mail| times(&mail.id).contains(&0)).count(),
            "duplicated": boxes.iter().map(again).sum::<usize>(),
            "returned": fetched.iter().filter(|id| times(id)[0] > 0).count(),
            "servers": (0..4).filter(is_server).count(),
            "merge_ms": joined_ms.unwrap() - healed_ms,
        })
    }
}
