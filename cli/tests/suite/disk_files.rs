//! `snapctl ls` and `snapctl cp`. The tests of the ext4 reader are in `store/inspect`.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use serde_json::json;
use sustain_testkit::host::{Need, lacks};

use crate::support::{Bench, flip, pack_of, patch, snapctl};

/// The offset of partition 2 in [`CLOUD`].
const ROOT_OFFSET: u64 = 4 << 20;

/// Builds a GPT disk with boot, root, data and EFI partitions.
const CLOUD: &str = r#"
    mkdir -p boot/grub root/etc root/empty data/volumes
    printf web >root/etc/hostname
    printf odd >"root/etc/$(printf 'a:\351\033[2J\nb')"
    ln -s hostname root/etc/link
    chmod 4750 root/etc/hostname
    touch -d 2001-02-03T04:05:06Z root/etc/hostname
    truncate -s 12M disk
    printf 'label: gpt\n2MiB,2MiB\n4MiB,2MiB\n6MiB,2MiB\n8MiB,2MiB,U\n' | sfdisk --quiet --no-tell-kernel disk
    at=0
    for name in boot root data; do
        at=$((at + 2097152))
        mke2fs -qF -text4 -L $name -d $name -Eoffset=$at,nodiscard disk 2M
    done"#;

/// Runs a script in the bench's directory.
pub(crate) fn shell(bench: &Bench, script: &str) {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin\n{script}");
    let output = Command::new("sh").args(["-ec", &script]).current_dir(bench.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn push(bench: &Bench) -> serde_json::Value {
    bench.push("web", &[("disk0", &bench.path("disk"))])
}

fn command(bench: &Bench) -> Command {
    let mut command = snapctl();
    command.current_dir(bench.path("")).env("TZ", "UTC0").args(["--store", "store"]);
    command
}

/// Runs a command that must end with this code and print this text on either stream. Returns its standard output.
#[track_caller]
fn expect(bench: &Bench, words: &str, code: i32, text: &str) -> String {
    let output = command(bench).args(words.split(' ')).output().unwrap();
    let all = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && all.contains(text), "{words}: {}: {all}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn ls_finds_the_root_partition_and_shows_names_exactly() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, CLOUD);
    push(&bench);
    assert_eq!(
        expect(&bench, "ls web", 0, "partition 3 (ext4, 2.0 MiB, label data)"),
        "empty\netc\nlost+found\n"
    );
    assert_eq!(expect(&bench, "ls web:/empty", 0, "reading only partition 2"), "");
    expect(&bench, "ls web:/etc", 0, "$'a:\\351\\033[2J\\nb'\nhostname\nlink\n");
    expect(&bench, "ls web --partition 1", 0, "grub");
    expect(&bench, "ls web --partition data", 0, "volumes");
    expect(&bench, "ls -l web:/etc/link", 0, "link -> hostname");
    let long = expect(&bench, "ls -l web:/etc/hostname", 0, "\n-rwsr-x---  1  ");
    assert!(long.ends_with("  3  2001-02-03 04:05:06  hostname\n"), "{long}");

    let listed = bench.json(&["ls", "web@latest:/etc"]);
    assert_eq!((&listed["partition"], &listed["partitions"][2]["content"]), (&json!(2), &json!("ext4")));
    assert_eq!(listed["entries"][0]["name_base64"], "YTrpG1sySgpi");
    let file = &listed["entries"][1];
    assert_eq!(
        json!([file["kind"], file["mode"], file["modified_ms"]]),
        json!(["file", 0o4750, 981_173_106_000_u64])
    );
    let odd = OsStr::from_bytes(b"web:/etc/a:\xE9\x1B[2J\nb");
    assert_eq!(command(&bench).arg("cp").arg(odd).arg("-").output().unwrap().stdout, b"odd");
}

#[test]
fn cp_places_copies_and_explains_refusals() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, &format!("{CLOUD}\nmkfifo pipe"));
    let pushed = push(&bench);
    for (words, code, text) in [
        ("cp web:/etc out", 0, "copied 2 files, 1 directory and 1 link from snapshot"),
        ("cp web:/etc/ out", 0, "to out/etc:"),
        ("cp web:/etc/link name --json", 0, r#""to":"name","files":1,"folders":0,"links":0,"data_bytes":3"#),
        ("cp web:/etc/hostname name", 2, "name already exists"),
        ("cp web:/etc/hostname name --force", 0, "copied 1 file"),
        ("cp web:/etc/. out", 3, "the copy is incomplete: 3 errors"),
        ("cp web:/etc/hostname pipe --force", 1, "a pipe"),
        ("cp web:/etc/hostname missing/", 1, "Not a directory"),
        ("cp web:/etc missing/etc", 1, "directory exists"),
        ("cp web:/nothing missing", 10, "/nothing: there is no such file"),
        ("cp web:/etc -", 2, "not a regular file"),
        ("cp web:/etc/hostname - --json", 2, "raw bytes"),
        ("cp web node-2", 2, "`snapctl copy`"),
        ("cp ./name web:/etc", 2, "absolute path in the guest"),
        ("ls web@latest:etc", 2, "absolute path in the guest"),
        ("ls web --partition 9", 10, "label boot"),
        ("ls web --partition 4", 1, "unknown format"),
        ("ls web --region ram", 10, "it has: disk0"),
        ("ls shop", 10, "snapshots of: web"),
    ] {
        expect(&bench, words, code, text);
    }
    for name in ["out/hostname", "out/etc/link", "name"] {
        assert_eq!(fs::read(bench.path(name)).unwrap(), b"web");
    }
    assert!(!bench.path("missing").exists());
    flip(&pack_of(&bench, &pushed));
    expect(&bench, "cp web:/ damaged", 13, "snapctl verify");
}

#[test]
fn an_unreadable_root_is_named_and_no_other_partition_takes_its_place() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, CLOUD);
    shell(&bench, "mke2fs -qF -text4 -d root -Eoffset=8388608,nodiscard disk 2M");
    push(&bench);
    expect(&bench, "ls web", 2, "not clear which partition");
    patch(&bench.path("disk"), 8 << 20, &[0; 4_096]);
    for (offset, magic, code, text) in [
        (0, &b"LUKS\xBA\xBE"[..], 1, "cannot read partition 2 (LUKS encryption"),
        (512, b"LABELONE", 1, "cannot read partition 2 (LVM"),
        (0, b"XFSB", 1, "cannot read partition 2 (XFS"),
        (1_080, b"\x53\xEF", 13, "the superblock is inconsistent"),
    ] {
        patch(&bench.path("disk"), ROOT_OFFSET, &[0; 4_096]);
        patch(&bench.path("disk"), ROOT_OFFSET + offset, magic);
        push(&bench);
        expect(&bench, "ls web", code, text);
    }
    shell(&bench, "rm disk; mke2fs -q -text4 -Obigalloc disk 8M");
    push(&bench);
    expect(&bench, "ls web", 1, "bigalloc");
    shell(&bench, "mke2fs -qF -text4 -Ofast_commit disk 8M; debugfs -w -R 'feature needs_recovery' disk");
    push(&bench);
    expect(&bench, "ls web", 0, "fast commits cannot be replayed");
}
