//! `snapctl cp` into a service of the command driver, whose guest is this machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use sustain_testkit::host::{Need, lacks};
use sustain_testkit::process::output;

use super::{assert_fails, at, succeeds, text};
use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::disk_files::as_another_user;
use crate::support::{Bench, noise, snapctl};
use crate::trees::{differences, generate};

const FILES: &str =
    "mkdir -p site/inner guest/www; echo new | tee site/index site/inner/page >key; chmod 644 key
    cd guest; echo old | tee www/index real >key; chmod 600 key; ln -s real link; ln -s /dev/null masked";

struct Copier<'a> {
    cluster: &'a Cluster,
    node: usize,
    home: &'a Path,
}

impl Copier<'_> {
    /// The last word is a path below the directory `guest`.
    fn cp(&self, line: &str) -> Command {
        self.cp_by(snapctl(), line)
    }

    fn cp_by(&self, mut command: Command, line: &str) -> Command {
        let (words, destination) = line.rsplit_once(' ').unwrap();
        command.env_remove("SUDO_UID").arg("--config").arg(self.cluster.config(self.node)).arg("cp");
        command.current_dir(self.home).args(words.split(' '));
        command.arg(format!("counter:{}/guest/{destination}", self.home.display()));
        command
    }

    fn shell(&self, script: &str) -> String {
        output(Command::new("sh").current_dir(self.home).args(["-ec", script])).unwrap()
    }

    fn warnings(&self, line: &str) -> String {
        let ended = self.cp(line).output().unwrap();
        assert!(ended.status.success(), "{line}: {ended:?}");
        text(&ended.stderr).lines().filter(|line| line.starts_with("warning")).collect()
    }

    fn paths_mean_what_they_mean_to_docker(&self) {
        for (line, message) in [
            ("site/. www", "www/index exists"),
            ("key absent/", "there is no directory"),
            ("key site/index absent", "there is no directory"),
            ("site absent/deeper", "there is no directory"),
            ("--force site real", "only one of the two"),
            ("--force key masked", "not a plain file"),
        ] {
            assert_fails(&mut self.cp(line), 1, message);
        }
        for (line, copy) in [
            ("--force site/. www", "www/index"),
            ("site/inner/. www", "www/page"),
            ("site www", "www/site/index"),
            ("site new/", "new/index"),
            ("site/. other", "other/inner/page"),
            ("key site/inner other/inner", "other/inner/inner/page"),
            ("--force site/index link", "real"),
        ] {
            assert_eq!(self.warnings(line), "");
            assert_eq!(self.shell(&format!("cat guest/{copy}")).trim(), "new", "{line}");
        }
        self.shell("ln -sf ../real guest/www/index; echo old >guest/real");
        assert!(self.warnings("--force site/. www").contains("is replaced"));
        assert_eq!(self.shell("cat guest/real guest/www/index").trim(), "old\nnew");
        self.shell(
            "mkdir guest/linked guest/outside; ln -s ../outside guest/linked/inner; ln -s www guest/web",
        );
        assert_fails(&mut self.cp("--force site/. linked"), 1, "only one of the two");
        assert_eq!(
            self.shell("ls guest/linked/ guest/linked/inner/ | grep -c -e index -e page || :").trim(),
            "0"
        );
        assert_eq!(self.warnings("--force site/. web"), "");
        assert_fails(&mut self.cp("--force key guest/key www"), 2, "several sources");
        assert!(self.warnings("--force key key").contains("keeps its mode 600"));
        assert_eq!(self.shell("cd guest; test -L link; stat -c %a key; cat key").trim(), "600\nnew");
        assert!(self.warnings("--force --keep-owners key key").contains("644 instead of 600"));
    }

    fn trees_arrive_whole(&self) {
        for seed in 1..=4 {
            let name = format!("tree-{seed}");
            generate(&self.home.join(&name), seed);
            assert_eq!(self.warnings(&format!("--keep-owners {name} {name}")), "");
            let found = differences(&self.home.join(&name), &self.home.join("guest").join(&name), 0);
            assert!(found.is_empty(), "seed {seed}: {}", found.concat());
        }
        self.shell("touch shared; setfacl -m u:33:r shared");
        let plain = self.cp_by(as_another_user(), "shared plain").output().unwrap();
        assert!(text(&plain.stderr).contains("ACLs are left out without --keep-owners"), "{plain:?}");
    }

    /// Regression: every new file belonged to root, so that its application could not read it.
    fn files_stay_readable_for_their_application(&self) {
        self.shell(
            "mkdir -p mail own/inner guest/box; touch mail/kept mail/system own/inner/letter guest/box/old scan
            chmod 600 mail/* own/inner/letter scan; chown 70:71 mail mail/kept
            chown 80:81 guest/box guest/box/old; chown 90:91 scan",
        );
        let owners = |paths: &str| self.shell(&format!("cd guest; echo $(stat -c %u:%g {paths})"));
        assert_eq!(self.warnings("mail box"), "");
        assert_eq!(owners("box/mail box/mail/kept box/mail/system").trim(), "70:71 70:71 0:0");
        assert!(self.warnings("--force mail/kept box/old").contains("70:71 instead of 80:81"));
        assert_eq!(owners("box/old").trim(), "70:71");

        // The files of a user get the owner of their place, also through sudo.
        succeeds(&mut self.cp_by(as_another_user(), "own box"));
        assert_eq!(owners("box/own box/own/inner/letter").trim(), "80:81 80:81");
        for line in ["scan box", "--force scan box/old"] {
            succeeds(self.cp(line).envs([("SUDO_UID", "90"), ("SUDO_GID", "91")]));
        }
        assert_eq!(owners("box/scan box/old").trim(), "80:81 70:71");
        let to_root = self.cp_by(as_another_user(), "own own").output().unwrap();
        assert!(text(&to_root.stderr).contains("only root can read"), "{to_root:?}");
    }
}

#[test]
fn files_reach_the_guest_from_a_standby_as_they_are() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    (0..4).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let home = bench.path("home");
    fs::create_dir(&home).unwrap();
    let copier = Copier { cluster: &cluster, node: (primary + 1) % 3, home: &home };
    copier.shell(FILES);
    let answers =
        || at(&cluster, copier.node, &["exec", "counter", "--", "true"]).status().unwrap().success();
    cluster.wait("a command", || answers().then_some(()));
    copier.paths_mean_what_they_mean_to_docker();
    copier.trees_arrive_whole();
    if !lacks(Need::OtherUser) {
        copier.files_stay_readable_for_their_application();
    }

    fs::write(home.join("large"), noise(1, 9 << 20)).unwrap();
    for node in [primary, copier.node] {
        succeeds(&mut Copier { node, ..copier }.cp("large large"));
        copier.shell("cmp large guest/large; rm guest/large");
    }
}
