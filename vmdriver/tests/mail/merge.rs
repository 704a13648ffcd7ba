//! The merge helper with real Postfix and Dovecot, in two branches of a guest whose clock is ten minutes behind.

use std::time::Duration;

use sustain_testkit::mail::{imap, mailbox, send};
use sustain_vmdriver::{GuestAgent, GuestCommand, SnapshotScope, VmDriver};

use crate::clock_client::{host_ms, wait_for};
use crate::fixture::{self, Fixture, run};
use crate::support::Regions;

#[test]
#[ignore = "needs the mail guest and minutes; make test-mail runs it"]
fn folders_flags_deletions_and_queues_are_merged_with_a_clock_ten_minutes_behind() {
    let fixture = Fixture::new();
    let mut spec = fixture.spec();
    spec.kernel_args.push_str(" sustain.clock-behind");
    let mut primary = fixture::driver().start(&spec, &fixture.path("primary")).unwrap();
    let ours = fixture::server(&*primary);
    ours.wait_for_banner();
    let our_agent = fixture::wait_for_agent(&mut *primary);
    let warning = wait_for(&mut *primary, "a warning", |vm| vm.clock_warning());
    assert!(warning.contains("not permitted"), "{warning}");
    for (number, id) in ["flagged", "moved", "deleted-here", "deleted-there"].into_iter().enumerate() {
        send(&ours, &["user1"], id, number);
        ours.wait_for_mails("user1", number + 1);
    }
    imap(&ours, &[r"STORE 1 +FLAGS (\Seen)", "CREATE Gone", "CREATE Old", "COPY 1 Gone", "COPY 1 Old"]);
    let (mut regions, fork_ms) = (Regions::default(), host_ms().unsigned_abs());
    primary.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    let mut branch = fixture::restore(&spec, regions, &fixture.path("branch"));
    let (theirs, their_agent) = (fixture::server(&*branch), fixture::wait_for_agent(&mut *branch));

    imap(&ours, &[r"STORE 1 +FLAGS (\Flagged Work)", r"STORE 3 +FLAGS (\Deleted)", "EXPUNGE"]);
    imap(&ours, &["DELETE Gone", "RENAME Old New"]);
    send(&theirs, &["user1"], "new", 0);
    send(&theirs, &["user2"], "held-1", 0);
    send(&theirs, &["somebody@north.test"], "outgoing", 0);
    imap(&theirs, &[r"STORE 1 FLAGS (\Answered Junk)", r"STORE 4 +FLAGS (\Deleted)", "EXPUNGE"]);
    let append = "APPEND Archive (\\Draft) \"03-Feb-2001 04:05:06 +0000\" {21+}\r\nMessage-ID: <old>\r\n\r\n";
    imap(&theirs, &["CREATE Archive", "SUBSCRIBE Archive", "MOVE 2 Archive", append]);

    let lag_ms = fork_ms - branch.guest_time_ms(fork_ms).unwrap();
    assert!((599_000..620_000).contains(&lag_ms), "{lag_ms}");
    let inventory = helper(&*our_agent, &["inventory"], b"");
    // Deliberately in host time.
    let archive = helper(&*their_agent, &["export", &format!("{}.000", fork_ms / 1_000)], &inventory);
    branch.stop().unwrap();
    for _ in 0..2 {
        helper(&*our_agent, &["import"], &archive);
    }

    assert_eq!(mailbox(&ours, "user1"), ["flagged", "new"]);
    assert_eq!(imap(&ours, &["FETCH 1 FLAGS"]), "* 1 FETCH (FLAGS (\\Answered \\Flagged Work Junk))\n");
    let archived = imap(&ours, &["EXAMINE Archive", "FETCH 1:* (FLAGS INTERNALDATE ENVELOPE)"]);
    assert_eq!(archived.lines().count(), 2, "{archived}");
    assert!(
        ["<moved>", "<old>", r"\Draft", "03-Feb-2001"].iter().all(|it| archived.contains(it)),
        "{archived}"
    );
    assert!(imap(&ours, &[r#"LSUB "" *"#]).contains("Archive"));
    let folders = imap(&ours, &[r#"LIST "" *"#]);
    assert!(folders.contains("New") && !folders.contains("Gone") && !folders.contains("Old"), "{folders}");
    let queue = run(&*our_agent, "postqueue -j");
    assert_eq!(queue.matches(r#""hold""#).count(), 1, "{queue}");
    assert!(queue.contains("somebody@north.test"), "{queue}");
    run(&*our_agent, "postsuper -H ALL && postqueue -f");
    ours.wait_for_mails("user2", 1);
    assert_eq!(mailbox(&ours, "user2"), ["held-1"]);
    primary.stop().unwrap();
}

fn helper(agent: &dyn GuestAgent, arguments: &[&str], mut input: &[u8]) -> Vec<u8> {
    let command = GuestCommand {
        program: "/usr/local/lib/sustain/helper".to_owned(),
        arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
        environment: vec![("SUSTAIN_INVENTORY".to_owned(), "stdin".to_owned())],
        deadline: Duration::from_secs(180),
    };
    let mut output = Vec::new();
    let exit = agent.run(&command, &mut input, &mut output).unwrap();
    assert_eq!((exit.code, exit.stderr_tail.as_str()), (Some(0), ""), "{arguments:?}");
    output
}
