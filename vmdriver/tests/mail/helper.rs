//! Tests the mail guest's merge helper on the host, with synthetic directory trees.

use std::fs;
use std::io::{Seek, Write};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tempfile::TempDir;

const HELPER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/mail/helper");
const JOURNAL: &str = "var/lib/sustain-mail.journal";

/// Shell functions that create items. A file's content is its name.
const FUNCTIONS: &str = r#"
    queue=../../../var/spool/postfix
    folder() { mkdir -p "$1/new" "$1/cur" "$1/tmp"; }
    mail() { for file; do echo "${file##*/}" >"$file"; done; }
    queued() { for id; do mail "$queue/$id"; chmod 700 "$queue/$id"; done; }
"#;

/// One branch of a mail server, with its watcher.
struct Branch {
    root: TempDir,
    watcher: Child,
}

impl Branch {
    fn new(common: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        for folder in ["home/ann/Maildir", "var/lib", "var/spool/postfix"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        let watcher =
            Command::new(HELPER).arg("watch").env("SUSTAIN_MAIL_ROOT", root.path()).spawn().unwrap();
        let branch = Self { root, watcher };
        branch.change("folder .; mkdir -p $queue/incoming $queue/hold $queue/deferred/A");
        branch.change(common);
        branch
    }

    /// Runs a script in the Maildir.
    fn shell(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.arg("-ec").arg(format!("{FUNCTIONS}{script}")).env("LC_ALL", "C");
        let output = shell.current_dir(self.root.path().join("home/ann/Maildir")).output().unwrap();
        String::from_utf8(success(output)).unwrap()
    }

    /// Also waits for the watcher, by renaming a marker until the journal shows it.
    fn change(&self, script: &str) {
        self.shell(script);
        let maildir = self.root.path().join("home/ann/Maildir");
        let journal = || fs::read_to_string(self.root.path().join(JOURNAL)).unwrap_or_default();
        let (marker, started) = (format!("marker-{}-", journal().len()), Instant::now());
        while !journal().contains(&marker) {
            assert!(started.elapsed() < Duration::from_secs(30), "the watcher journals nothing");
            fs::write(maildir.join("new").join(&marker), "").unwrap();
            fs::rename(maildir.join("new").join(&marker), maildir.join("tmp/marker")).unwrap();
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn helper(&self, arguments: &[&str], inventory: &str, input: &[u8]) -> Output {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(input).unwrap();
        file.rewind().unwrap();
        let mut helper = Command::new(HELPER);
        helper.env("SUSTAIN_MAIL_ROOT", self.root.path()).env("SUSTAIN_INVENTORY", inventory);
        helper.args(arguments).stdin(file).output().unwrap()
    }

    /// SINCE is far in the future, so a helper that used it would export nothing.
    fn export_to(&self, primary: &Self) -> Vec<u8> {
        let inventory = success(primary.helper(&["inventory"], "", b""));
        success(self.helper(&["export", "9999999999.000"], "stdin", &inventory))
    }

    /// Imports twice, which must make no difference.
    fn import(&self, archive: &[u8]) {
        let [first, second] = [(); 2].map(|()| {
            success(self.helper(&["import"], "", archive));
            self.change("");
            self.messages()
        });
        assert_eq!(first, second);
    }

    fn merge(&self, other: &Self) {
        self.import(&other.export_to(self));
    }

    fn messages(&self) -> Vec<String> {
        let found = self.shell(r"find . -regex '.*/\(new\|cur\)/.*' -printf '%P\n' | sort");
        found.lines().map(str::to_owned).collect()
    }
}

impl Drop for Branch {
    fn drop(&mut self) {
        let _ = self.watcher.kill();
        let _ = self.watcher.wait();
    }
}

fn success(output: Output) -> Vec<u8> {
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn fork<const N: usize>(common: &str) -> [Branch; N] {
    [(); N].map(|()| Branch::new(common))
}

#[test]
fn folders_and_old_files_are_merged_with_their_names_and_dates() {
    let [ours, theirs] = fork("echo shared-body >new/common");
    ours.change("mail new/ours");
    theirs.change(
        r"folder '.Sent 100%'; folder .A.Empty; printf 'V\t2\n\nA\tEmpty\n' >subscriptions
          mail '.Sent 100%/cur/sent,S=9:2,RS' new/old; touch -d @1000 new/old",
    );
    let archive = theirs.export_to(&ours);
    assert!(!String::from_utf8_lossy(&archive).contains("shared-body"));
    ours.import(&archive);
    assert_eq!(ours.messages(), [".Sent 100%/cur/sent,S=9:2,RS", "new/common", "new/old", "new/ours"]);
    let details = ours.shell("ls .A.Empty/cur; stat -c %Y new/old; cat new/old subscriptions");
    assert_eq!(details, "1000\nold\nV\t2\n\nA\tEmpty\n");
}

#[test]
fn mail_deleted_on_either_branch_stays_deleted() {
    let [ours, theirs, third] = fork("folder .Gone; mail new/a new/b new/kept .Gone/new/c");
    ours.change("rm new/a; mv .Gone ..DOVECOT-TRASHED; rm -r ..DOVECOT-TRASHED");
    theirs.change("rm new/b; mv new/a cur/a:2,S; mail new/later");
    ours.merge(&theirs);
    ours.change("rm new/later");
    // A node of an earlier release offers no inventory.
    ours.import(&success(theirs.helper(&["export", "0.000"], "", b"")));
    ours.merge(&third);
    assert_eq!(ours.messages(), ["new/kept"]);
    ours.shell("[ ! -e .Gone ]");
}

#[test]
fn moved_mail_is_neither_lost_nor_duplicated() {
    let [ours, theirs] = fork("folder .Trash; folder .Old; mail new/a new/b .Old/new/c");
    ours.change("ln new/a .Trash/new/; rm new/a; mv .Old .New");
    theirs.change("ln new/a new/b .Trash/new/; rm new/a new/b; ln .Trash/new/a new/; rm .Trash/new/a");
    theirs.change("mail .Old/new/d");
    ours.merge(&theirs);
    assert_eq!(ours.messages(), [".New/new/c", ".Old/new/d", ".Trash/new/b", "new/a"]);
}

#[test]
fn flags_set_or_cleared_on_either_branch_are_merged() {
    let [ours, theirs] = fork("mail new/a cur/b:2,S cur/c:2,FS new/d");
    ours.change(
        "mv new/a cur/a:2,F; mv cur/b:2,S cur/b:2,; echo 0 Work >dovecot-keywords; mv new/d cur/d:2,a",
    );
    theirs.change(
        "mv new/a cur/a:2,S; mv cur/c:2,FS cur/c:2,S; echo 0 Junk >dovecot-keywords; mv new/d cur/d:2,a",
    );
    ours.merge(&theirs);
    assert_eq!(ours.messages(), ["cur/a:2,FS", "cur/b:2,", "cur/c:2,S", "cur/d:2,ab"]);
    assert_eq!(ours.shell("cat dovecot-keywords"), "0 Work\n1 Junk\n");
}

#[test]
fn only_identical_deliveries_count_as_one_message() {
    let [ours, theirs] = fork("");
    ours.change(r"printf 'Message-ID: <1>\n\none' >new/a");
    theirs.change(r"printf 'Message-ID: <1>\n\none' >cur/b:2,S; printf 'Message-ID: <1>\n\ntwo' >new/c");
    ours.merge(&theirs);
    assert_eq!(ours.messages(), ["cur/a:2,S", "new/c"]);
}

#[test]
fn held_mail_stays_held_and_sent_mail_is_not_queued_again() {
    let [ours, theirs] = fork("queued deferred/A/SENT deferred/A/BOTH");
    ours.change("rm $queue/deferred/A/SENT");
    theirs.change("queued hold/HELD deferred/A/WAITING; mail $queue/incoming/UNFINISHED");
    ours.merge(&theirs);
    let queue = ours.shell(r"find $queue -type f -printf '%P %m\n' | sort");
    assert_eq!(queue, "deferred/A/BOTH 700\nhold/HELD 700\nincoming/WAITING 700\n");
}

#[test]
fn a_submission_that_the_fork_aborted_on_one_branch_is_not_lost() {
    let [ours, theirs] = fork("mail $queue/incoming/ID");
    ours.change("rm $queue/incoming/ID");
    theirs.change("chmod 700 $queue/incoming/ID; mv $queue/incoming/ID $queue/deferred/A/");
    ours.merge(&theirs);
    assert_eq!(ours.shell("ls $queue/incoming"), "ID\n");
}

#[test]
fn a_bad_archive_is_an_error_and_deletes_nothing() {
    let [ours, theirs] = fork("mail new/a");
    theirs.change("rm new/a; mail new/b");
    let refuse = |archive: &[u8], reason: &str| {
        let output = ours.helper(&["import"], "", archive);
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
        assert!(["a\n", "a\nb\n"].contains(&ours.shell("cat new/*").as_str()));
    };
    refuse(b"message\tann/../x\t0\t0\tnew\nend\n", "invalid record");
    refuse(b"folder\tbob/.\t0\nend\n", "home/bob");
    let archive = theirs.export_to(&ours);
    let mut runner = TestRunner::new_with_rng(
        Config { failure_persistence: None, ..Config::with_cases(16) },
        TestRng::deterministic_rng(RngAlgorithm::ChaCha),
    );
    let truncated = runner.run(&(0..archive.len()), |length| {
        refuse(&archive[..length], "the input");
        Ok(())
    });
    truncated.unwrap();
}
