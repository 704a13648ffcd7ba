//! A bucket with Object Lock and the policies of docs/operations/s3, on a real S3 server.

#![expect(clippy::print_stdout, reason = "a test reports what it has measured")]

use std::fs;
use std::time::Duration;

use sustain_testkit::process::output;
use sustain_testkit::s3_proxy::{Proxy, Treatment};
use sustain_testkit::seaweed::{SECRET, Seaweed};

use super::s3::{LOCATION, Site};
use super::{archive, attempt, burn_down};
use crate::disk_files::shell;
use crate::layouts::in_namespaces;
use crate::recovery::recover_with;
use crate::support::{PROGRAM, noise, patch, snapctl};

const POLICIES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/s3");

fn start() -> Site {
    Site::start_with(PROGRAM, |network| Seaweed::start_locked(network, 1, POLICIES.as_ref()))
}

/// Runs a subcommand of `snapctl archive` on the bucket with one of the keys.
fn as_user(site: &Site, user: &str, words: &[&str]) -> (i32, String) {
    let [endpoint, credentials] = site.server.options_of(user, site.server.address());
    attempt(&site.cluster, 0, &[&["archive"], words, &[LOCATION, &endpoint, &credentials]].concat())
}

#[test]
#[ignore = "make test-archive runs it"]
fn a_node_cannot_erase_the_history_and_another_machine_prunes_it() {
    in_namespaces(|| {
        let mut site = start();
        let proxy = Proxy::start(site.server.address());
        let [endpoint, credentials] = site.server.options_of("node", proxy.address);
        // SeaweedFS does not insist on a checksum, as Amazon does in such a bucket.
        let mut puts = 0;
        proxy.set_rule(move |line| {
            puts += usize::from(line.starts_with("PUT"));
            if line.starts_with("PUT") && puts == 1 {
                Treatment::Refuse(400, "MissingContentMD5")
            } else {
                Treatment::Pass
            }
        });
        archive(&site.cluster, 0, &["set", LOCATION, &endpoint, &credentials]);
        assert_eq!(proxy.requests(Treatment::Refuse(400, "MissingContentMD5")).len(), 1);
        archive(&site.cluster, 0, &["set", "--keep-last=1", "--keep-hourly=0", "--keep-daily=0", "--yes"]);
        for round in 0..3 {
            site.bench.write("state", &noise(round, 1 << 20));
            site.push();
            if round == 0 {
                site.cluster.try_at(0, &["pin", "files@latest", "--name", "first"]).unwrap();
            }
            site.upload();
        }
        site.cluster.try_at(0, &["unpin", "first"]).unwrap();
        let uploaded = site.upload();
        assert!(uploaded["snapshots"] == 3 && uploaded["unpruned"] == "denied", "{uploaded}");
        assert_eq!(attempt(&site.cluster, 0, &["status", "--check"]).0, 0);
        assert_eq!(as_user(&site, "node", &["prune"]).0, 1);
        let (code, said) = as_user(&site, "pruner", &["prune"]);
        assert!(code == 0 && said.contains("removed 2 snapshots"), "{said}");
        burn_down(&mut site.cluster);

        // Versions are dated in whole seconds.
        std::thread::sleep(Duration::from_secs(2));
        let before = jiff::Timestamp::now().strftime("%FT%TZ").to_string();
        std::thread::sleep(Duration::from_secs(2));
        misuse_the_key(&site.server);
        let rclone = format!(
            "env -u AWS_CA_BUNDLE AWS_ACCESS_KEY_ID=reader AWS_SECRET_ACCESS_KEY={SECRET} rclone --config '' \\
             copy :s3:backups/home old --s3-env-auth --s3-provider Other --s3-endpoint http://{} \
             --s3-version-at {before}",
            site.server.address()
        );
        shell(&site.bench, &rclone);
        let (code, said) =
            recover_with(&site.cluster, 0, &site.bench.path("recovery"), &site.bench.path("old"), &[]);
        assert_eq!(code, Some(0), "{said}");
        site.gather();
        site.assert_restored();
    });
}

/// Overwrites every object with the node's key, and checks that this key can do nothing worse.
fn misuse_the_key(server: &Seaweed) {
    let (_, versions) = server.request("reader", "GET", "?prefix=home%2F&versions=", "");
    let field = |entry: &str, name: &str| {
        Some(entry.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned())
    };
    let entries: Vec<&str> = versions.split("<Version>").skip(1).collect();
    assert!(entries.len() > 10, "{versions}");
    for entry in entries {
        let key = format!("/{}", field(entry, "Key").unwrap());
        let version = format!("{key}?versionId={}", field(entry, "VersionId").unwrap());
        assert_eq!(server.request("node", "PUT", &key, "ransom").0, 200);
        for (user, path) in [("node", &key), ("node", &version), ("pruner", &version)] {
            assert_eq!(server.request(user, "DELETE", path, "").0, 403, "{user} {path}");
        }
    }
    for setting in ["?versioning=", "?lifecycle=", "?object-lock=", "?policy="] {
        assert_eq!(server.request("node", "PUT", setting, "<x/>").0, 403, "{setting}");
    }
}

/// `SUSTAIN_ARCHIVE_DISK_MIB` is the amount of other data on the disk.
#[test]
#[ignore = "make test-archive runs it"]
fn one_file_of_a_large_disk_is_copied_with_a_read_only_key_and_little_traffic() {
    in_namespaces(|| {
        let mut site = start();
        let mebibytes = std::env::var("SUSTAIN_ARCHIVE_DISK_MIB").unwrap_or_else(|_| "256".to_owned());
        let fill = format!(
            "mkdir -p root/etc; echo first >root/etc/aliases
            head -c {mebibytes}M /dev/urandom | split -b 4M - root/bulk
            mke2fs -qF -text4 -d root disk 10G; rm -r root"
        );
        shell(&site.bench, &fill);
        let region = format!("disk0={}", site.bench.path("disk").display());
        assert_eq!(as_user(&site, "node", &["set"]).0, 0);
        for round in 0..20 {
            site.cluster.try_at(0, &["push", "web", "--region", &region]).unwrap();
            shell(
                &site.bench,
                &format!("echo {round} >new; debugfs -w -R 'write new /etc/file{round}' disk"),
            );
            patch(&site.bench.path("disk"), (10 << 30) - ((round + 1) << 20), &noise(round, 1 << 20));
        }
        site.upload();
        burn_down(&mut site.cluster);

        let [endpoint, credentials] = site.server.options_of("reader", site.server.address());
        let read = |words: &[&str]| {
            let mut command = snapctl();
            command.current_dir(site.bench.path("")).args(words);
            output(command.args(["--from", LOCATION, &endpoint, &credentials, "--recovery-file", "recovery"]))
                .unwrap()
        };
        // Only a limited link counts its bytes.
        site.network.limit_upload(1, 100);
        let before = site.network.uploaded_bytes(1);
        read(&["cp", "web:/etc/file18", "copy"]);
        let bytes = site.network.uploaded_bytes(1) - before;
        println!("one file beside {mebibytes} MiB of data took {:.1} MB from the server", bytes as f64 / 1e6);
        assert!((1..20_000_000).contains(&bytes), "{bytes}");
        assert_eq!(fs::read_to_string(site.bench.path("copy")).unwrap(), "18\n");
        assert_eq!(read(&["ls", "web@latest:/etc"]).lines().count(), 20);
    });
}
