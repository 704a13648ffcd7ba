//! Copies from intact file systems, compared with the original files and with debugfs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sustain_inspect::{CopyOptions, FileError, Packing, copy, measure, pack, stream};
use sustain_store::Progress;
use sustain_testkit::host::{Need, lacks};

use crate::images::{FORCE, Guest, assert_same, tree};
use crate::support::{names, noise};

const FORMATS: [&str; 9] = [
    "-text4 -b4096",
    "-text4 -b1024 -O^64bit,^flex_bg,^metadata_csum,^has_journal",
    "-text4 -b65536 -O^has_journal -N512",
    "-text3 -b2048",
    "-text2 -b1024 -I128 -O^filetype",
    "-text4 -b1024 -g256 -N512 -Ometa_bg,^resize_inode",
    "-text4 -b1024 -g256 -N512 -Ometa_bg,^resize_inode,^sparse_super",
    "-text4 -b1024 -g256 -N512 -Ometa_bg,^resize_inode -Edesc_size=1024",
    "-text4 -b1024 -g256 -N512 -Ometa_bg,^resize_inode,sparse_super2 -Edesc_size=1024",
];

/// A guest with small files of every kind, a large directory and odd names.
fn varied() -> Guest {
    let guest = Guest::new();
    for bytes in [0, 1, 60, 61, 100, 4_096, 2_200_001] {
        guest.write(format!("root/sizes/{bytes}"), noise(bytes as u64, bytes));
    }
    for number in 0..300 {
        guest.write(format!("root/many/{number:040}"), "");
    }
    guest.write(OsStr::from_bytes(b"root/a/b/caf\xE9 \x1B[2J\n"), "odd");
    guest.write(format!("root/{}", "n".repeat(255)), "long");
    for bytes in [1, 59, 60, 900] {
        guest.link(&format!("root/link{bytes}"), "t".repeat(bytes));
    }
    fs::hard_link(guest.path("root/sizes/100"), guest.path("root/a/second")).unwrap();
    guest.run("chmod", "750 root/a root/sizes/1");
    guest.run("touch", "-d 2001-02-03 root/a root/sizes/1");
    guest
}

#[test]
fn copies_match_debugfs_for_every_layout() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    for options in FORMATS {
        let guest = varied();
        let sparse = File::create(guest.path("root/sparse")).unwrap();
        // With 1 KiB blocks, this needs two levels of extents, or the third tree of a block map.
        let last = if options.contains("ext2") { 66 << 20 } else { 9 << 20 };
        for offset in (1..400).map(|piece| piece * 8_192).chain([last]) {
            sparse.write_all_at(&noise(offset, 700), offset).unwrap();
        }
        sparse.set_len(last + 200_000).unwrap();
        guest.format(options, "16M");
        // This gives the large directory a hash tree.
        guest.run("e2fsck", "-fyD image");
        let copied = guest.copy_all();
        assert_same(&copied, &guest.dump(), options);
        assert_same(&copied, &tree(&guest.path("root")), options);
        let found = |name| guest.path(name).metadata().unwrap();
        assert_eq!(found("out/a/second").ino(), found("out/sizes/100").ino(), "{options}");
        assert!(found("out/sparse").blocks() * 512 < 4 << 20, "{options}");
    }
}

/// debugfs pads short inline files, so only the originals can serve as the reference.
#[test]
fn inline_files_directories_and_links_are_read() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = varied();
    guest.format("-text4 -I256 -Oinline_data", "8M");
    assert_eq!(guest.debugfs("stat /a\nstat /sizes/100\nstat /link60").matches("system.data").count(), 3);
    assert_same(&guest.copy_all(), &tree(&guest.path("root")), "inline");
}

#[test]
fn a_dirty_journal_gives_what_e2fsck_recovers() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    for (options, open) in [("-text4 -b4096", "jo -c"), ("-text3 -b4096", "jo")] {
        let guest = Guest::new();
        guest.write("root/deleted", "old");
        guest.format(options, "16M");
        let before = guest.read("image");
        // The journal escapes a block that starts with its own magic number.
        let data = [&[0xC0, 0x3B, 0x39, 0x98][..], &noise(1, 30_000)].concat();
        guest.write("data", &data);
        guest.debugfs("mkdir new\ncd new\nwrite data file\ncd /\nrm deleted");
        let after = guest.read("image");
        let block = |image: &[u8], number: usize| image[number * 4_096..][..4_096].to_vec();
        let changed: Vec<usize> = (0..4_096).filter(|it| block(&before, *it) != block(&after, *it)).collect();
        let numbers = changed.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        guest.write("committed", changed.iter().flat_map(|it| block(&after, *it)).collect::<Vec<_>>());
        guest.write("unfinished", noise(2, changed.len() * 4_096));
        guest.write("image", before);
        guest.debugfs(&format!("{open}\njw -b {numbers} committed\njw -b {numbers} -c unfinished\njc"));
        assert!(guest.debugfs("ls").contains("deleted"), "only the journal has the changes");
        let copied = guest.copy_all();
        assert!(guest.read("out/new/file") == data);
        guest.run("e2fsck", "-y -Ejournal_only image");
        assert_same(&copied, &guest.dump(), options);
    }
}

#[test]
fn a_size_that_only_the_journal_has_is_used() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/file", noise(1, 6 << 20));
    guest.format("-text4 -b4096 -O^metadata_csum -Jlocation=400", "16M");
    guest.write("grown", &guest.read("image")[..4_096]);
    guest.debugfs("jo\njw -b 0 grown\njc");
    let mut image = guest.read("image");
    image[1_028..1_032].copy_from_slice(&2_000_u32.to_le_bytes());
    guest.write("image", image);
    assert_same(&guest.copy_all(), &tree(&guest.path("root")), "grown");
}

#[test]
fn unwritten_extents_do_not_reveal_old_data() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/file", noise(1, 8_192));
    guest.format("-text4 -b4096 -O^has_journal", "1M");
    assert!(guest.debugfs("sif file block[4] 0x8002\nex file").contains("Uninit"));
    assert_same(&guest.copy_all(), &guest.dump(), "unwritten");
    assert!(guest.read("out/file") == [0; 8_192]);
}

#[test]
fn attributes_are_kept_without_privileges_or_devices() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/tmp/su", "program");
    guest.format("-text4 -I256", "4M");
    guest.debugfs(
        "sif tmp/su mode 0106755\nsif tmp/su uid 70000\nsif tmp mode 043777\nsif tmp/su mtime @5\n\
         sif tmp/su mtime_extra 29\nmknod pipe p\nmknod null c 1 3",
    );
    let copied = guest.copy("/", "out", CopyOptions::default()).unwrap();
    let found = |name| guest.path(name).metadata().unwrap();
    let program = found("out/tmp/su");
    assert_eq!((program.mode(), program.mtime(), program.mtime_nsec()), (0o100_755, (1 << 32) + 5, 7));
    assert_eq!((program.uid(), found("out/tmp").mode()), (found("root").uid(), 0o41_777));
    assert!(found("out/pipe").file_type().is_fifo());
    assert_eq!(names(&guest.path("out")), ["lost+found", "pipe", "tmp"]);
    assert_eq!(
        (copied.warnings.count, copied.problems.count),
        (4, 0),
        "the device, two sets of bits and the owner"
    );

    let owned = guest.copy("/tmp/su", "owned", CopyOptions { keeps_owners: true, ..FORCE }).unwrap();
    if std::os::unix::fs::chown(guest.path("commands"), Some(70_000), None).is_ok() {
        assert_eq!((found("owned").uid(), found("owned").mode()), (70_000, 0o100_755));
    } else {
        assert_eq!(owned.problems.count, 1);
    }
}

#[test]
fn links_are_resolved_inside_the_guest() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/usr/lib/file", "guest");
    guest.write("host", "host");
    guest.link("root/lib", "usr/lib");
    guest.link("root/usr/absolute", "/usr/lib/file");
    guest.link("root/usr/up", "../../../../usr");
    guest.link("root/loop", "loop");
    guest.link("root/host", guest.path("host"));
    guest.format("-text4", "4M");
    let disk = guest.disk();
    let file_system = disk.file_system(None).unwrap();
    let read = |path: &str| {
        let mut data = Vec::new();
        stream(&file_system, path.as_ref(), &mut data).map(|()| data)
    };
    for path in ["/lib/file", "/usr/absolute", "/usr/up/lib/file", "/../lib/.//file", "/lib/../absolute"] {
        assert_eq!(read(path).unwrap(), b"guest", "{path}");
    }
    assert!(matches!(read("/loop"), Err(FileError::LinkLoop)));
    assert!(matches!(read("/host"), Err(FileError::NotFound)));
    assert!(matches!(read("/lib/file/"), Err(FileError::NotDirectory)));
    assert_eq!(file_system.list("/lib".as_ref()).unwrap().files[0].name, "file");
    assert_eq!(file_system.list("/loop".as_ref()).unwrap().files[0].target, Some("loop".into()));
}

#[test]
fn existing_files_are_replaced_only_on_request_and_never_written_through() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    for name in ["soft", "hard", "directory/file"] {
        guest.write(format!("root/d/{name}"), "new");
    }
    guest.format("-text4", "4M");
    guest.write("outside/file", "old");
    guest.write("out/d/other", "old");
    guest.link("out/d/soft", "../../outside/file");
    guest.link("out/d/directory", "../../outside");
    fs::hard_link(guest.path("outside/file"), guest.path("out/d/hard")).unwrap();
    let before = tree(&guest.path("out"));
    for (source, to) in [("/d", "out"), ("/d/hard", "out/d"), ("/d/hard", "out/d/soft")] {
        assert!(matches!(guest.copy(source, to, CopyOptions::default()), Err(FileError::Exists(_))));
    }
    assert_eq!(guest.copy("/d/.", "out/d", CopyOptions::default()).unwrap().problems.count, 3);
    assert_eq!(tree(&guest.path("out")), before);

    let copied = guest.copy("/d", "out", FORCE).unwrap();
    assert_eq!(guest.read("outside/file"), b"old");
    assert_eq!((copied.files, copied.problems.count), (2, 1));
    assert_eq!([guest.read("out/d/soft"), guest.read("out/d/hard")], [b"new"; 2]);
    assert_eq!(names(&guest.path("out/d")), ["directory", "hard", "other", "soft"]);
}

/// Cancels after the first write.
struct Impatient(AtomicBool);

impl Progress for Impatient {
    fn total(&self, _: u64) {}

    fn advance(&self, _: u64) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[test]
fn an_interrupted_copy_leaves_no_partial_file() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/file", noise(1, 2 << 20));
    guest.format("-text4", "8M");
    guest.write("out/existing", "old");
    let disk = guest.disk();
    for to in ["out/existing", "out/new"] {
        let progress = Impatient(AtomicBool::new(false));
        let outcome =
            copy(&disk.file_system(None).unwrap(), "/file".as_ref(), &guest.path(to), FORCE, &progress);
        assert!(matches!(outcome, Err(FileError::Cancelled)));
    }
    assert_eq!(names(&guest.path("out")), ["existing"]);
    assert_eq!(guest.read("out/existing"), b"old");
}

#[test]
fn any_pattern_of_holes_is_copied_and_streamed() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let config = ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() };
    let writes = prop::collection::vec((0..2_000_000_u64, 1..40_000_usize), 0..30);
    proptest!(config, |(format in 0..5_usize, writes in writes, bytes in 0..2_500_000_u64)| {
        let guest = Guest::new();
        guest.write("root/file", "");
        let file = File::create(guest.path("root/file")).unwrap();
        for (offset, length) in writes {
            file.write_all_at(&noise(offset, length), offset).unwrap();
        }
        file.set_len(bytes).unwrap();
        guest.format(FORMATS[format], "8M");
        prop_assert_eq!(guest.copy_all(), tree(&guest.path("root")));
        let mut streamed = Vec::new();
        stream(&guest.disk().file_system(None).unwrap(), "/file".as_ref(), &mut streamed).unwrap();
        prop_assert!(streamed == guest.read("root/file"));
    });
}

/// Unpacks the archive of a path with GNU tar, into `unpacked`.
fn unpack(guest: &Guest, path: &str, top: &str, is_exact: bool) {
    let disk = guest.disk();
    let files = disk.file_system(None).unwrap();
    let packing = Packing { path: path.as_ref(), top: top.as_ref(), is_exact };
    let mut archive = Vec::new();
    let packed = pack(&files, packing, &mut archive).unwrap();
    assert_eq!([packed.bytes, measure(&files, packing).unwrap().bytes], [archive.len() as u64; 2]);
    guest.write("archive.tar", archive);
    fs::create_dir(guest.path("unpacked")).unwrap();
    guest.run("tar", "-C unpacked --xattrs --xattrs-include=* -xpf archive.tar");
    assert!(guest.path("unpacked/end").exists());
}

#[test]
fn tar_unpacks_an_archive_to_the_same_tree() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    for (options, is_exact) in
        [("-text4 -b4096 -Oinline_data", true), (FORMATS[4], true), (FORMATS[0], false)]
    {
        let guest = varied();
        let sparse = File::create(guest.path("root/a/sparse")).unwrap();
        for offset in [8_192, 1 << 20] {
            sparse.write_all_at(&noise(offset, 700), offset).unwrap();
        }
        sparse.set_len(9 << 20).unwrap();
        guest.format(options, "16M");
        guest.debugfs("ea_set /sizes/1 user.a=b red\nsif /a/sparse size 9437184");
        unpack(&guest, "/", "/", is_exact);
        assert_same(&tree(&guest.path("unpacked/copy")), &tree(&guest.path("root")), options);
        let found = |name: &str| guest.path(format!("unpacked/copy/{name}")).metadata().unwrap();
        assert_eq!(found("a/second").ino(), found("sizes/100").ino(), "{options}");
        let mut value = [0; 3];
        let read = rustix::fs::getxattr(guest.path("unpacked/copy/sizes/1"), "user.a=b", &mut value[..]);
        assert_eq!(
            [read.is_ok() && value == *b"red", found("a/sparse").blocks() < 1_000],
            [is_exact; 2],
            "{options}"
        );
    }
}

#[test]
fn an_archive_has_the_directories_above_its_path_but_not_their_other_entries() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = varied();
    guest.format(FORMATS[0], "16M");
    unpack(&guest, "/a/second", "/a", true);
    assert_eq!(names(&guest.path("unpacked/copy")), ["second"]);
    assert_eq!(guest.path("unpacked/copy").metadata().unwrap().mode() & 0o777, 0o750);
}
