//! Bulk work on a slow link, in a guest whose disk blocks differ from its page cache or straddle its pages.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use sustain_testkit::host::tool;
use sustain_testkit::process::output;
use tempfile::NamedTempFile;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, file_system_with};
use crate::layouts::{in_namespaces, started};
use crate::support::guest;

const DMSETUP: &str = "/sbin/dmsetup";

/// Replaces the guest's file system by an encrypted and an unaligned volume, and mounts the btrfs behind them.
const MAP_VOLUMES: &str = r#"set -e
    cd /data
    for name in dm-mod ecb xts dm-crypt libcrc32c xor raid6_pq zstd_compress btrfs; do
        if [ -e $name.ko ]; then insmod $name.ko; fi
    done
    cp dmsetup *.so* /tmp
    cd /tmp
    chmod +x ld-linux*
    umount /data
    map() { ./ld-linux* --library-path . ./dmsetup --noudevsync create $1 --table "0 262144 $2"; }
    map encrypted "crypt aes-xts-plain64 $(seq -s '' 10 41) 0 /dev/vda 0"
    map unaligned 'linear /dev/vda 262207'
    map compressed 'linear /dev/vda 1048576'
    rm dmsetup *.so*
    mkdir /btrfs
    mount -t btrfs -o compress-force=zstd:1 /dev/dm-2 /btrfs"#;

/// A disk with the kernel modules, `dmsetup` and its libraries in an ext4, followed by an empty btrfs of 128 MiB.
fn image() -> NamedTempFile {
    let libraries = output(Command::new("ldd").arg(DMSETUP)).unwrap();
    let programs = libraries.split_whitespace().filter(|word| word.starts_with('/')).chain([DMSETUP]);
    let modules = fs::read_dir(guest().join("parts/modules")).unwrap().map(|entry| entry.unwrap().path());
    let read =
        |path: &Path| (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read(path).unwrap());
    let files: Vec<_> = programs.map(PathBuf::from).chain(modules).map(|path| read(&path)).collect();
    let files: Vec<_> = files.iter().map(|(name, bytes)| (name.as_str(), bytes.as_slice())).collect();
    let image = file_system_with(&files);
    let btrfs = NamedTempFile::new().unwrap();
    btrfs.as_file().set_len(128 << 20).unwrap();
    output(tool("mkfs.btrfs").args(["-q", "-m", "single"]).arg(btrfs.path())).unwrap();
    image.as_file().write_all_at(&fs::read(btrfs).unwrap(), 512 << 20).unwrap();
    image
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_answers_while_it_writes_and_reads_encrypted_unaligned_and_compressed_volumes() {
    in_namespaces(|| {
        let cluster = started(Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap());
        cluster.network().enter(2);
        let image = image();
        let disk = format!("--disk={}", image.path().display());
        let counter = Counter { cluster, timeout: TIMEOUT };
        counter.add_service(SERVICE, &[&SYNC[..], &[&disk, "--memory=512M", "--forward=8080"]].concat());
        counter.shell(MAP_VOLUMES);
        counter
            .shell("head -c 18874368 /dev/urandom | base64 -w 0 > /tmp/text; truncate -s 25165824 /tmp/text");
        let checksum = counter.shell("md5sum < /tmp/text");
        counter.wait_until_safe();
        counter.network().limit_upload(0, 20);
        let load = counter.load(&[2]);
        for (what, path) in
            [("encrypted", "/dev/dm-0"), ("unaligned", "/dev/dm-1"), ("compressed", "/btrfs/text")]
        {
            let since = Instant::now();
            counter.shell(&format!("dd if=/tmp/text of={path} bs=1M conv=fsync"));
            counter.expect_gap(&load, 2, since, 2, &format!("{what} write in {:.0?}", since.elapsed()));
            let since = Instant::now();
            let read = format!(
                "echo 1 > /proc/sys/vm/drop_caches; dd if={path} bs=1M count=24 status=none | md5sum"
            );
            assert_eq!(counter.shell(&read), checksum, "{what}");
            counter.expect_gap(&load, 2, since, 2, &format!("{what} read in {:.0?}", since.elapsed()));
        }
    });
}
