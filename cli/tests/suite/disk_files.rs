//! `snapctl ls` and `snapctl cp`. The tests of the ext4 reader are in `store/inspect`.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use serde_json::json;
use sustain_testkit::host::{Need, lacks};

use crate::support::{Bench, PROGRAM, flip, pack_of, patch, run_of, snapctl};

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
    let mut command = Command::new("sh");
    // libguestfs uses any KVM device, and hangs on one that has no hardware virtualization behind it.
    if !sustain_testkit::accel::is_kvm() {
        command.env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg");
    }
    let output = command.args(["-ec", &script]).current_dir(bench.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Runs `snapctl` with the caller's access to files, but not as root.
pub(crate) fn as_another_user() -> Command {
    if !rustix::process::geteuid().is_root() {
        return snapctl();
    }
    let mut command = run_of("unshare".as_ref());
    command.args(["--map-user=1234", "--map-group=1234", PROGRAM]);
    command
}

pub(crate) fn push(bench: &Bench) -> serde_json::Value {
    bench.push("web", &[("disk0", &bench.path("disk"))])
}

fn command(bench: &Bench) -> Command {
    let mut command = snapctl();
    command.current_dir(bench.path("")).env("TZ", "UTC0").args(["--store", "store"]);
    command
}

/// Runs a command that must end with this code and print this text on either stream. Returns its standard output.
#[track_caller]
pub(crate) fn expect(bench: &Bench, words: &str, code: i32, text: &str) -> String {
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
    assert_eq!(expect(&bench, "ls web:/empty", 3, "reading only partition 2"), "");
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
        ("cp ./name web:/etc", 2, "does not accept --store"),
        ("ls web@latest:etc", 2, "absolute path in the guest"),
        ("ls web --partition 9", 10, "label boot"),
        ("ls web --partition 4", 1, "(empty"),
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
    patch(&bench.path("disk"), 8 << 20, &vec![0; 2 << 20]);
    for (offset, magic, code, text) in [
        (0, &b"LUKS\xBA\xBE"[..], 1, "cannot read partition 2 (LUKS encryption"),
        (512, b"LABELONE", 1, "cannot read partition 2 (LVM"),
        (0, b"XFSB", 1, "cannot read partition 2 (XFS"),
        (1_024, b"\x10\x20\xF5\xF2", 1, "cannot read partition 2 (F2FS"),
        (2_000, b"anything", 1, "cannot read partition 2 (unknown format"),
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
    expect(&bench, "ls web", 3, "fast commits cannot be replayed");
}

/// Builds a disk whose root has an `/etc/fstab`, and further partitions that it names in different ways.
const MOUNTED: &str = r#"
    mkdir -p root/etc root/home/hidden root/opt root/srv root/tmp root/lv home/anna/www opt
    printf mail >home/anna/inbox; printf page >home/anna/www/index; printf tool >opt/tool
    ln -s /home/anna/inbox opt/link; ln -s ../../opt/tool home/anna/tool
    uuid=0a0b0c0d-0000-4000-8000-00000000000
    printf '%s\n' "UUID=${uuid}1 /home ext4" "PARTUUID=${uuid}2 /opt ext4" '/home/anna/www /srv none bind' \
        'tmpfs /tmp tmpfs' '/dev/mapper/data /lv xfs' >root/etc/fstab
    truncate -s 10M disk
    printf 'label: gpt\n2MiB,2MiB\n4MiB,2MiB\nstart=6MiB,size=2MiB,uuid=%s\n' ${uuid}2 | sfdisk -q --no-tell-kernel disk
    mke2fs -qF -text4 -d root -Eoffset=2097152,nodiscard disk 2M
    mke2fs -qF -text4 -d home -U ${uuid}1 -Eoffset=4194304,nodiscard disk 2M
    mke2fs -qF -text4 -d opt -Eoffset=6291456,nodiscard disk 2M"#;

/// Builds a disk like the appliance's, which has no `/etc/fstab`.
const APPLIANCE: &str = r#"
    mkdir -p system/etc system/data system/usr/lib/sustain data/docker; touch system/usr/lib/sustain/system
    rm disk; truncate -s 8M disk; printf '2MiB,2MiB\n4MiB,2MiB\n' | sfdisk --quiet --no-tell-kernel disk
    mke2fs -qF -text4 -d system -Eoffset=2097152,nodiscard disk 2M
    mke2fs -qF -text4 -d data -Eoffset=4194304,nodiscard disk 2M"#;

#[test]
fn paths_are_those_that_the_guest_sees() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, MOUNTED);
    push(&bench);
    for (path, contents) in [
        ("/opt/link", "mail"),
        ("/home/anna/tool", "tool"),
        ("/srv/index", "page"),
        ("/srv/../opt/tool", "tool"),
    ] {
        assert_eq!(expect(&bench, &format!("cp web:{path} -"), 0, ""), contents);
    }
    assert_eq!(expect(&bench, "ls web:/home", 0, ""), "anna\nlost+found\n");
    expect(&bench, "ls web:/home --partition 1", 0, "hidden");
    expect(&bench, "ls web", 0, "lv\n");
    expect(&bench, "ls web:/lv", 1, "the guest mounts /dev/mapper/data");
    let report: serde_json::Value = expect(&bench, "cp web:/ all --json", 3, "").parse().unwrap();
    assert_eq!([&report["problems"][0]["path"], &report["warnings"][0]["path"]], ["/lv", "/tmp"]);
    shell(&bench, "cmp all/srv/index all/home/anna/www/index; cmp all/opt/tool opt/tool");

    shell(&bench, APPLIANCE);
    push(&bench);
    expect(&bench, "ls web:/data", 0, "docker");
}

/// Builds a disk with a root, a BIOS boot partition, swap, an EFI partition in `/etc/fstab`, and an empty partition.
const SPARE: &str = r#"
    mkdir -p root/etc root/efi root/srv/tank; echo 'UUID=AB12-CD34 /efi vfat' >root/etc/fstab
    truncate -s 14M disk
    printf '%s\n' 'label: gpt' 2MiB,2MiB 4MiB,1MiB,21686148-6449-6E6F-744E-656564454649 \
        5MiB,1MiB 6MiB,1MiB,U 8MiB,4MiB | sfdisk --quiet --no-tell-kernel disk
    mke2fs -qF -text4 -d root -Eoffset=2097152,nodiscard disk 2M"#;

/// Regression: a partition of an unknown format counted as holding nothing.
#[test]
fn a_copy_that_may_leave_out_a_partition_does_not_succeed() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, SPARE);
    let disk = bench.path("disk");
    patch(&disk, 4 << 20, b"boot loader");
    patch(&disk, (5 << 20) + 4_086, b"SWAPSPACE2");
    patch(&disk, (6 << 20) + 82, b"FAT32");
    push(&bench);
    expect(&bench, "cp web:/srv whole", 0, "copied");
    expect(&bench, "ls web:/srv/tank", 0, "");
    expect(&bench, "ls web:/srv/tank/photo", 10, "no such file");

    patch(&disk, 10 << 20, b"a pool of ZFS");
    push(&bench);
    let report: serde_json::Value = expect(&bench, "cp web:/srv part --json", 3, "").parse().unwrap();
    assert_eq!(json!([report["problem_count"], report["problems"][0]["path"]]), json!([1, "/srv/tank"]));
    for (words, code, text) in [
        ("cp web:/ all", 3, "error: /: partition 5 (unknown format"),
        ("ls web:/srv/tank", 3, "error: /srv/tank: partition 5"),
        ("ls web:/srv/tank/photo", 1, "may be on partition 5"),
        ("cp web:/photos photos", 1, "may be on partition 5"),
        ("cp web:/etc etc", 0, "copied 1 file"),
        ("cp web:/ root-alone --partition 1", 0, "copied 1 file"),
    ] {
        expect(&bench, words, code, text);
    }

    // A readable partition is left out as well if its place is unknown.
    shell(&bench, &format!("rm -r disk root; {CLOUD}"));
    push(&bench);
    expect(&bench, "cp web:/ cloud", 3, "label data");
}

/// Regression: the copies belonged to root, and came back unreadable for their application.
#[test]
fn root_keeps_owners_and_another_user_is_told_that_they_are_lost() {
    if lacks(Need::E2fsprogs) || lacks(Need::OtherUser) {
        return;
    }
    let bench = Bench::new();
    shell(
        &bench,
        "mkdir -p root/mail; cd root/mail; echo hello >1; chmod 600 1; ln -s 1 2; chown -hR 1000:1001 .",
    );
    shell(&bench, "mke2fs -qF -d root disk 2M");
    push(&bench);
    expect(&bench, "cp web:/mail mail", 0, "copied");
    shell(&bench, "test $(stat -c %u:%g mail mail/* | sort -u) = 1000:1001");

    // In a user namespace, the caller can have any ID, and root can give files to nobody else.
    let copy_as = |user: &str, to: &str| {
        let mut command = run_of("unshare".as_ref());
        command.args([&format!("--map-user={user}"), &format!("--map-group={user}"), PROGRAM]);
        command.args(["--store", "store", "--json", "cp", "web:/mail", to]).current_dir(bench.path(""));
        let output = command.output().unwrap();
        (output.status.code(), serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap())
    };
    let (code, report) = copy_as("1234", "by-user");
    assert!(code == Some(0) && report["warnings"][0]["reason"].to_string().contains("1000:1001"), "{report}");
    let (code, report) = copy_as("0", "squashed");
    assert!(code == Some(3) && report["problem_count"] == 3, "{report}");
}

/// Makes `close` fail for each file that was written in the directory `share`, as on a share whose server is full.
const FAILING_CLOSE: &str = r#"
    mkdir share; cat >close.c <<'END'
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int close(int fd) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int fails = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/share/") && fcntl(fd, F_GETFL) & O_ACCMODE;
    int result = syscall(SYS_close, fd);
    if (fails) errno = EIO;
    return fails ? -1 : result;
}
END
    cc -shared -fPIC -o close.so close.c"#;

#[test]
fn a_file_that_cannot_be_closed_fails_the_command_and_replaces_nothing() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, &format!("{FAILING_CLOSE}\nmkdir root; echo new >root/file; mke2fs -qF -d root disk 2M"));
    push(&bench);
    let old = bench.write("share/disk0", b"old");
    for words in [
        "cp web:/file share/new",
        "cp web:/file share/disk0 --force",
        "export web --format raw --to share/disk0 --yes",
        "gather web@latest --to share --force",
    ] {
        let mut command = command(&bench);
        let output =
            command.env("LD_PRELOAD", bench.path("close.so")).args(words.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{words}: {output:?}");
        assert!(fs::read(&old).unwrap() == b"old" && !bench.path("share/new").exists(), "{words}");
    }
}

/// Builds a disk with ACLs, and with attributes in the inode, in a block and in an inode of their own.
const ATTRIBUTES: &str = r#"
    mkdir -p root/shared; echo secret >root/key; chmod 600 root/key; setfacl -m u:33:rw root/key
    echo public >root/denied; chmod 644 root/denied; setfacl -m u:33:- root/denied
    setfacl -d -m g:44:rx root/shared; chmod g+s root/shared; touch root/plain root/ping; chmod 4755 root/ping
    setfattr -n user.small -v tiny root/key; setfattr -n user.large -v $(seq -s, 200) root/key
    mke2fs -qF -text4 -O ea_inode -b 1024 -d root disk 4M
    seq -s, 400 | tr -d '\n' | head -c 1024 >huge
    debugfs -w disk -R 'ea_set -f huge plain user.huge'; debugfs -w disk -R 'ea_set ping security.capability x'
    setfattr -n user.huge -v $(cat huge) root/plain"#;

#[test]
fn cp_keeps_acls_and_attributes_or_narrows_the_mode_and_says_so() {
    if lacks(Need::E2fsprogs) || lacks(Need::Attributes) {
        return;
    }
    let bench = Bench::new();
    shell(&bench, &format!("{ATTRIBUTES}\nmkdir out; setfacl -d -m u:55:rwx out"));
    push(&bench);
    expect(&bench, "cp web:/ out --keep-owners", 0, "/ping: its attribute security.capability is left out");
    let describe = "getfacl -n key denied shared plain; getfattr -d key plain; stat -c %a shared";
    shell(&bench, &format!("(cd root; {describe}) >before; (cd out; {describe}) >after; diff before after"));
    for name in ["key", "denied"] {
        let mut copy = as_another_user();
        copy.args(["--store", "store", "cp", &format!("web:/{name}"), name]).current_dir(bench.path(""));
        let output = copy.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        assert!(
            said.contains("its ACL is left out (it needs --keep-owners); the copy has mode 0600"),
            "{said}"
        );
    }
    expect(&bench, "cp web:/ping ping", 0, "its setuid and setgid bits are left out");
    shell(&bench, "test $(stat -c %a key denied ping | tr -d '\\n') = 600600755; getfattr -n user.small key");
}

/// Copies twice to exFAT, and prints the exit codes, the messages and the files.
const TO_EXFAT: &str = r#"
    truncate -s 8M stick; mkfs.exfat stick; mkdir mnt; loop=$(losetup --find --show stick)
    trap 'umount mnt; losetup --detach $loop' EXIT
    mount.exfat-fuse $loop mnt
    for round in 1 2; do "$0" --store store cp --force web:/docs mnt 2>>said && echo 0 >>codes || echo $? >>codes; done
    cat mnt/docs/* >copied"#;

#[test]
fn names_that_collide_at_the_destination_are_reported() {
    if [Need::E2fsprogs, Need::Fuse, Need::LoopDevices, Need::Mounts].into_iter().any(lacks) {
        return;
    }
    let bench = Bench::new();
    shell(
        &bench,
        "mkdir -p root/docs; echo 1 >root/docs/README; echo 2 >root/docs/readme; mke2fs -qF -d root disk 2M",
    );
    push(&bench);
    shell(&bench, &format!("unshare -m sh -ec {} {PROGRAM}", shlex::try_quote(TO_EXFAT).unwrap()));
    let read = |name| fs::read_to_string(bench.path(name)).unwrap();
    assert_eq!([read("codes"), read("copied")], ["3\n3\n", "1\n"]);
    assert_eq!(read("said").matches("/docs/readme: its name collides").count(), 2, "{}", read("said"));
    assert!(read("said").contains("the destination gives it mode"), "{}", read("said"));
}

/// Writes and syncs a file on XFS in LVM and on btrfs, and then cuts the power.
const OTHER_FILE_SYSTEMS: &str = r#"
    guestfish -- sparse disk 800M : run : part-init /dev/sda gpt : part-add /dev/sda p 2048 900000 \
        : part-add /dev/sda p 901120 -2048 : pvcreate /dev/sda1 : vgcreate vg /dev/sda1 : lvcreate root vg 400 \
        : mkfs xfs /dev/vg/root : mkfs btrfs /dev/sda2 : mount /dev/vg/root / : mkdir /b : mount /dev/sda2 /b \
        : debug sh 'for d in /sysroot /sysroot/b; do mkdir $d/etc; echo synced >$d/etc/last; sync $d/etc/last; done' \
        : set-autosync false : kill-subprocess"#;

#[test]
#[ignore = "needs guestfish; make test-archive runs it"]
fn the_recipe_for_other_file_systems_finds_the_last_synced_file() {
    let manual = include_str!("../../../docs/operations/mount.md");
    let commands: Vec<&str> = manual.lines().filter(|line| line.starts_with("guestfish ")).collect();
    let [list, copy] = commands[..] else { panic!("{commands:?}") };
    let bench = Bench::new();
    shell(&bench, OTHER_FILE_SYSTEMS);
    push(&bench);
    expect(&bench, "ls web", 1, "only unencrypted ext2");
    expect(&bench, "export web --to web.raw", 0, "exported");
    shell(&bench, &format!("{list} >list; grep '/dev/vg/root: xfs' list; grep '/dev/sda2: btrfs' list"));
    for device in ["/dev/vg/root", "/dev/sda2"] {
        let copy = copy.replace("/dev/vg/root", device);
        shell(
            &bench,
            &format!("rm -f etc.tar; {copy}; test $(tar -xOf etc.tar ./last) = synced; cmp disk web.raw"),
        );
    }
}
