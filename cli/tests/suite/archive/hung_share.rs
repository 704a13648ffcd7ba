//! An archive on a share that stops answering. A suspended `snapctl mount` stands for the share.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Output;
use std::time::Duration;

use rustix::process::Signal;

use super::archive;
use crate::cluster::Cluster;
use crate::mount::Mounted;
use crate::recovery::export;
use crate::support::{Bench, PROGRAM, run_of};

/// The time after which a command or a shutdown counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(90);

/// A node that archives pushed files through the link `nas`.
struct Household {
    /// Dropped first, which releases the node's threads.
    share: Mounted,
    cluster: Cluster,
    bench: Bench,
}

impl Household {
    /// Returns `None` if the test must be skipped.
    fn new() -> Option<Self> {
        let bench = Bench::new();
        let file = bench.write("file", b"data");
        bench.push("other", &[("file", &file)]);
        let share = Mounted::start(&bench, &[])?;
        let mut cluster = Cluster::planned(1, &[]);
        export(&cluster, &bench.path("recovery"));
        cluster.spawn(0);
        let region = format!("file={}", file.display());
        cluster.wait("a push", || cluster.at(0, &["push", "files", "--region", &region]));
        fs::create_dir(bench.path("disk")).unwrap();
        symlink("disk", bench.path("nas")).unwrap();
        archive(&cluster, 0, &["set", bench.path("nas").to_str().unwrap(), "--every", "1s"]);
        archive(&cluster, 0, &["run"]);
        Some(Self { share, cluster, bench })
    }

    fn point_link_at(&self, target: &str) {
        symlink(target, self.bench.path("new link")).unwrap();
        fs::rename(self.bench.path("new link"), self.bench.path("nas")).unwrap();
    }

    fn hang(&self) {
        self.share.signal(Signal::STOP);
        self.point_link_at("mount/sustain");
    }

    /// A node begins an upload as it starts.
    fn start(&mut self) {
        self.cluster.spawn(0);
        self.cluster.wait("the node", || self.cluster.status(0));
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let mut command = run_of("timeout".as_ref());
        command.args(["--signal=KILL", &BLOCKED_AFTER.as_secs().to_string(), PROGRAM, "--json"]);
        command.args(arguments).env("SUSTAIN_CONFIG", self.cluster.config(0)).output().unwrap()
    }

    #[track_caller]
    fn succeed(&self, arguments: &[&str]) {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }
}

#[test]
fn a_hung_share_blocks_neither_a_shutdown_nor_another_folder_nor_the_end_of_the_uploads() {
    let Some(mut home) = Household::new() else { return };
    let settings = home.cluster.config(0).with_file_name("node.archive");
    let with_share = fs::read(&settings).unwrap();
    home.cluster.kill(0);
    home.hang();

    home.start();
    home.cluster.signal(0, Signal::TERM);
    let mut node = home.cluster.nodes[0].take().unwrap();
    let status = home.cluster.wait_up_to(BLOCKED_AFTER, "the node's exit", || node.try_wait().unwrap());
    assert!(status.success(), "{status}");

    home.start();
    home.succeed(&["archive", "set", home.bench.path("usb").to_str().unwrap()]);
    home.succeed(&["archive", "run"]);
    assert!(archive(&home.cluster, 0, &["ls"]).to_string().contains("files"));

    home.cluster.kill(0);
    fs::write(&settings, with_share).unwrap();
    home.start();
    home.succeed(&["archive", "off"]);
    assert!(home.cluster.status(0).unwrap().get("archive").is_none());
}

#[test]
#[ignore = "make test-long runs it"]
fn long_commands_name_a_hung_share_and_the_uploads_resume_with_it() {
    let Some(home) = Household::new() else { return };
    let [nas, recovery, new] =
        ["nas", "recovery", "new"].map(|name| home.bench.path(name).display().to_string());
    home.hang();
    let commands: [&[&str]; 6] = [
        &["archive", "ls"],
        &["archive", "verify"],
        &["archive", "run"],
        &["archive", "set", "--every", "2s"],
        &["archive", "set", &format!("{nas}/below")],
        &["recover", &recovery, "--from", &nas, "--dir", &new],
    ];
    std::thread::scope(|scope| {
        for arguments in commands {
            let home = &home;
            scope.spawn(move || {
                let output = home.run(arguments);
                let text =
                    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
                assert!(
                    output.status.code() == Some(1) && text.contains("not answered"),
                    "{arguments:?}: {text}"
                );
            });
        }
    });
    let error = || home.cluster.admin(0, "/v1/archive").unwrap()["services"][0]["error"].take();
    assert!(error().to_string().contains("not answered"), "{}", error());

    let threads = || {
        let all =
            fs::read_dir(format!("/proc/{}/task", home.cluster.nodes[0].as_ref().unwrap().id())).unwrap();
        let names = all.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
        names.filter(|name| name.trim() == "archive-folder").count()
    };
    let waiting = threads();
    for _ in 0..5 {
        assert_eq!(home.run(&["archive", "run"]).status.code(), Some(1));
    }
    assert!(waiting > 0 && threads() == waiting, "{waiting} threads have become {}", threads());

    home.point_link_at("disk");
    home.share.signal(Signal::CONT);
    home.cluster.wait("an upload", || error().is_null().then_some(()));
    home.succeed(&["archive", "verify"]);
}
