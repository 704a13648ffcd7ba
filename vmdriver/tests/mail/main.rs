//! End-to-end tests of the mail guest: boot, mail delivery, snapshot and restore. They are slow, so `make test-mail`
//! runs them. Only the tests in `helper` need no guest.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(clippy::print_stdout, reason = "measurements, shown by --nocapture")]

#[path = "../qemu/support.rs"]
#[allow(dead_code, unused_imports, reason = "shared with the tests of the small guest")]
mod support;

#[path = "../qemu/clock_client.rs"]
mod clock_client;

mod clock;
mod fixture;
mod helper;
mod merge;

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use fixture::{Fixture, run};
use support::Regions;
use sustain_testkit::mail::{counted_by_imap, mailbox, send};
use sustain_vmdriver::{GuestAgent, SnapshotScope, VmDriver};

/// Mails sent to each of the two users.
const MAILS: usize = 10;

/// Reads files past the guest's page cache, and checks the kernel log for file system errors.
const READ_THE_DISK: &str = "sync; echo 3 >/proc/sys/vm/drop_caches; find /home /etc /usr/lib -type f | \
                             xargs cat >/dev/null; ! dmesg | grep -i 'ext4-fs error'";

#[test]
#[ignore = "needs the mail guest and minutes; make test-mail runs it"]
fn mail_accepted_before_a_snapshot_survives_a_restore() {
    let fixture = Fixture::new();
    let spec = fixture.spec();
    let mut clock = Instant::now();
    let mut lap = |what: &str| {
        println!("{:>8.2} s  {what}", clock.elapsed().as_secs_f64());
        clock = Instant::now();
    };
    let mut vm = fixture::driver().start(&spec, &fixture.path("first")).unwrap();
    let server = fixture::server(&*vm);
    server.wait_for_banner();
    lap("from the start to the mail server's banner");
    let channel = fixture::answer(vm.take_channel().unwrap());
    let agent = fixture::wait_for_agent(&mut *vm);
    lap("until the agent is available");
    let boot_id = run(&*agent, "cat /proc/sys/kernel/random/boot_id");
    assert!(run(&*agent, "sustain-ask status").contains("\"ask\":\"status\""));
    lap("a guest program and a channel request");

    let before: Vec<String> = (0..MAILS).map(|number| format!("before-{number}@mail.test")).collect();
    for (number, id) in before.iter().enumerate() {
        send(&server, &["user1", "user2"], id, number);
    }
    server.wait_for_mails("user1", MAILS);
    server.wait_for_mails("user2", MAILS);
    lap("mails sent and delivered");
    let mut regions = Regions::default();
    let timings = vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    lap("a snapshot");
    println!("{timings:.1?}");
    send(&server, &["user1"], "after@mail.test", 0);
    server.wait_for_mails("user1", MAILS + 1);
    drop(channel);
    vm.stop().unwrap();
    lap("one more mail, then shutdown");

    let mut vm = fixture::restore(&spec, regions, &fixture.path("second"));
    lap("restored");
    let server = fixture::server(&*vm);
    server.wait_for_banner();
    lap("until the mail server's banner");
    for user in ["user1", "user2"] {
        let mut found = mailbox(&server, user);
        found.sort();
        assert_eq!(found, before, "{user} must have exactly the mails accepted before the snapshot");
    }
    lap("both mailboxes read");
    // The IMAP programs were not in memory, so they are read from the restored disk.
    assert_eq!(counted_by_imap(&server, "user1"), MAILS);
    lap("a mailbox read by IMAP");
    let report = fixture::wait_for_wake(&mut *vm);
    println!("{report:?}");
    for step in [&report.network, &report.entropy, &report.clock, &report.host_name] {
        assert!(step.is_done(), "{report:?}");
    }
    // The guest's clock has been stopped for some seconds, since the snapshot.
    assert!(report.entropy_at_once && report.clock_before_ms.unwrap() < -1_000.0, "{report:?}");
    assert_eq!(report.host_name_found.as_deref(), Some("mail"));
    let _channel = fixture::answer(vm.take_channel().unwrap());
    let agent = fixture::wait_for_agent(&mut *vm);
    assert_eq!(run(&*agent, "cat /proc/sys/kernel/random/boot_id"), boot_id, "the guest did not reboot");
    check_clock(&*agent);
    assert!(run(&*agent, "sustain-ask status").contains("\"ask\":\"status\""));
    lap("clock, agent and channel checked");
    send(&server, &["user2"], "later@mail.test", 0);
    server.wait_for_mails("user2", MAILS + 1);
    lap("a mail accepted by the restored guest");
    // Verify the restored disk, bypassing the guest's cache.
    run(&*agent, READ_THE_DISK);
    lap("the disk read again");
    vm.stop().unwrap();
}

fn check_clock(agent: &dyn GuestAgent) {
    let asked = SystemTime::now();
    let guest: f64 = run(agent, "date +%s.%N").trim().parse().unwrap();
    let here = asked.duration_since(UNIX_EPOCH).unwrap() + asked.elapsed().unwrap() / 2;
    println!(
        "the guest's clock offset is {:+.3} s, to within half the round-trip time",
        guest - here.as_secs_f64()
    );
    assert!((guest - here.as_secs_f64()).abs() < 1.0);
}
