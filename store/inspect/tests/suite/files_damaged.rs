//! Copies from damaged file systems, which must end, report the damage and stay inside the destination.

use std::cell::Cell;
use std::fs;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sustain_inspect::{Copied, FileError, copy};
use sustain_store::NoProgress;
use sustain_testkit::host::{Need, lacks};

use crate::images::{FORCE, Guest, tree};
use crate::support::{names, noise};

const SMALL: &str = "-text4 -b1024 -O^has_journal,^metadata_csum,^resize_inode";

#[track_caller]
fn assert_reports(copied: &Copied, reason: &str) {
    assert!(copied.problems.first.iter().any(|it| it.reason.contains(reason)), "{reason}: {copied:?}");
}

#[test]
fn invalid_and_repeated_names_stay_inside_the_destination() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    for name in ["root/..-escaped", "root/nul-byte", "root/good", "around/outside/kept"] {
        guest.write(name, "data");
    }
    guest.format(SMALL, "1M");
    guest.debugfs("symlink twin1 ../outside\nmkdir twin2\nmkdir twin2/inner\nmkdir qz\nmkdir qz/inner");
    guest.patch(b"..-escaped", b"../escaped");
    guest.patch(b"nul-byte", b"nul\0byte");
    guest.patch(b"twin2", b"twin1");
    guest.patch(b"\x02\x02qz", b"\x02\x02..");
    let copied = guest.copy("/", "around/out", FORCE).unwrap();
    assert_eq!(names(&guest.path("around")), ["out", "outside"]);
    assert_eq!(names(&guest.path("around/outside")), ["kept"]);
    assert_eq!(names(&guest.path("around/out")), ["good", "lost+found", "twin1"]);
    assert_reports(&copied, "invalid name ../escaped");
    assert_eq!(copied.problems.count, 3, "{copied:?}");
    assert_eq!(guest.disk().file_system(None).unwrap().list("/".as_ref()).unwrap().problems.count, 2);
}

#[test]
fn loops_and_unreadable_files_are_reported_and_the_rest_is_copied() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    for name in ["a/good", "huge", "tree", "cleared", "secret/file", &format!("{}file", "d/".repeat(300))] {
        guest.write(format!("root/{name}"), "data");
    }
    guest.format(&format!("{SMALL} -N400"), "1M");
    guest.debugfs("ln a a/loop\nsif huge size 0x7000000000000000\nsif tree block[0] 0");
    guest.debugfs("clri cleared\nsif secret flags 0x80800");
    let copied = guest.copy("/", "out", FORCE).unwrap();
    for reason in ["more than one name", "invalid size", "extent tree", "not in use", "fscrypt", "256 levels"]
    {
        assert_reports(&copied, reason);
    }
    assert_eq!(names(&guest.path("out")), ["a", "d", "lost+found"]);
    assert_eq!(names(&guest.path("out/a")), ["good"]);
    assert!(matches!(guest.copy("/secret/file", "file", FORCE), Err(FileError::Unsupported(_))));
}

#[test]
fn blocks_that_are_used_many_times_do_not_multiply_the_work() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/file", "data");
    guest.format("-text2 -b1024", "1M");
    // Every pointer of block 900 leads back to it, which describes 16 GiB.
    let mut image = guest.read("image");
    image[900 * 1_024..][..1_024].copy_from_slice(&900_u32.to_le_bytes().repeat(256));
    guest.write("image", image);
    guest.debugfs("sif file block[TIND] 900");
    assert_reports(&guest.copy("/", "short", FORCE).unwrap(), "too many extents");
    guest.debugfs("sif file size 0x400000000");
    assert_reports(&guest.copy("/", "long", FORCE).unwrap(), "too many data blocks");
}

#[test]
fn any_damage_leaves_the_surroundings_of_the_destination_unchanged() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let guest = Guest::new();
    guest.write("root/a/b/..x", [7; 70]);
    guest.write("root/a/c/file", [&noise(1, 8)[..], &[0; 2_040]].concat().repeat(15));
    guest.link("root/a/a", "../../outside");
    guest.write("around/outside/file", "kept");
    let images = ["extent", "inline_data", "^extent,^64bit"].map(|features| {
        guest.format(&format!("{SMALL},{features} -N32"), "256k");
        guest.read("image")
    });
    let before = tree(&guest.path("around"));
    let with_problems = Cell::new(0);
    let config = ProptestConfig { cases: 150, rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() };
    let byte = prop_oneof![any::<u8>(), Just(b'/'), Just(b'a'), 0..20_u8];
    let damage = prop::collection::vec((any::<prop::sample::Index>(), 0..4_usize, byte), 1..24);
    proptest!(config, |(layout in 0..images.len(), damage in damage)| {
        let mut image = images[layout].clone();
        // Whole words are chosen, so that the places do not depend on the times and the UUID in the image.
        let is_used = |at: &usize| !matches!(image[*at..][..4], [0, 0, 0, 0] | [0xFF, 0xFF, 0xFF, 0xFF]);
        let used: Vec<usize> = (0..image.len()).step_by(4).filter(is_used).collect();
        for (place, offset, byte) in damage {
            image[place.get(&used) + offset] = byte;
        }
        guest.write("image", image);
        let out = guest.path("around/out");
        fs::create_dir(&out).unwrap();
        if let Ok(file_system) = guest.disk().file_system(None) {
            let copied = copy(&file_system, "/".as_ref(), &out, FORCE, &NoProgress).unwrap_or_default();
            prop_assert!(copied.data_bytes <= 512 << 10);
            with_problems.set(with_problems.get() + copied.problems.count.min(1));
        }
        guest.run("chmod", "-R u+rwx around/out");
        fs::remove_dir_all(out).unwrap();
        prop_assert_eq!(&tree(&guest.path("around")), &before);
    });
    assert!(with_problems.get() > 20, "the damage must reach the files: {with_problems:?}");
}
