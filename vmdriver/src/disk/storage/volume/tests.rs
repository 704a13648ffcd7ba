//! Compares a volume with an array under random operations, freezes, folds and simulated kills, after which the files
//! are reopened.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use proptest::prelude::*;
use sustain_store::RegionSource;

use super::*;
use crate::disk::blocks::Newest;
use crate::disk::storage::description::{BaseKind, Description};
use crate::disk::storage::frozen::FrozenSource;
use crate::disk::storage::stack::{FreezeError, copy_down};

/// Not a multiple of the block size, so that the last block is short.
const BYTES: u64 = 40 * 4_096 + 1_536;

#[derive(Debug, Clone)]
enum Step {
    Write(u64, u64, u8),
    Zero(u64, u64),
    Trim(u64, u64),
    Freeze,
    Fold,
    /// A fold that is interrupted, as by a kill.
    HalfFold,
    Kill,
}

fn step() -> impl Strategy<Value = Step> {
    let at = || 0..BYTES;
    let length = || prop_oneof![0_u64..600, 4_000_u64..5_000, 0_u64..90_000, Just(4_096_u64)];
    prop_oneof![
        6 => (at(), length(), any::<u8>()).prop_map(|(at, bytes, fill)| Step::Write(at, bytes, fill)),
        2 => (at().prop_map(|at| at / 4_096 * 4_096), length(), any::<u8>())
            .prop_map(|(at, bytes, fill)| Step::Write(at, bytes, fill)),
        2 => (at(), length()).prop_map(|(at, bytes)| Step::Zero(at, bytes)),
        1 => (at(), length()).prop_map(|(at, bytes)| Step::Trim(at, bytes)),
        2 => Just(Step::Freeze),
        2 => Just(Step::Fold),
        1 => Just(Step::HalfFold),
        2 => Just(Step::Kill),
    ]
}

fn open(dir: &Path, image: &Path) -> Volume {
    let bytes = fs::metadata(image).unwrap().len();
    let base = Base::Image { file: File::open(image).unwrap(), bytes, map: Arc::default() };
    Volume::new(BYTES, Stack::open(dir, BYTES).unwrap(), base, false)
}

fn content(volume: &Volume) -> Vec<u8> {
    let mut bytes = vec![0xee; BYTES as usize];
    volume.read(0, &mut bytes).unwrap();
    bytes
}

/// Holes must be zero, and the extents must cover the disk exactly once.
fn check_extents(volume: &Volume, model: &[u8]) {
    let mut at = 0;
    for extent in volume.extents(0..BYTES, usize::MAX).unwrap() {
        let end = at + extent.bytes as usize;
        assert!(!extent.is_hole || model[at..end].iter().all(|byte| *byte == 0), "{at}..{end}");
        at = end;
    }
    assert_eq!(at as u64, BYTES);
}

struct Frozen {
    layer: u64,
    content: Vec<u8>,
    before: Vec<u8>,
}

/// A reopened frozen layer must show the disk as of the freeze, and report every change since the previous freeze.
fn check_frozen(dir: &Path, frozen: &Frozen) {
    let source =
        FrozenSource::open(dir, frozen.layer, Arc::new(Newest::new(BYTES, None)), Arc::default()).unwrap();
    let mut bytes = vec![0xee; BYTES as usize];
    source.read_at(0, &mut bytes).unwrap();
    assert!(bytes == frozen.content, "the frozen layer {} changed", frozen.layer);
    let mut rebuilt = frozen.before.clone();
    for range in source.changed().unwrap() {
        let range = range.start as usize..range.end as usize;
        rebuilt[range.clone()].copy_from_slice(&bytes[range]);
    }
    assert!(rebuilt == frozen.content, "layer {} does not report all its changes", frozen.layer);
    let mut rebuilt = vec![0; BYTES as usize];
    for range in source.data_ranges().unwrap() {
        let range = range.start as usize..range.end as usize;
        rebuilt[range.clone()].copy_from_slice(&bytes[range]);
    }
    assert!(rebuilt == frozen.content, "data outside of the data ranges of layer {}", frozen.layer);
}

fn run(steps: Vec<Step>) {
    let root = tempfile::tempdir().unwrap();
    let (dir, image) = (root.path().join("disk"), root.path().join("image"));
    fs::create_dir(&dir).unwrap();
    // Data, a hole, and more data. The image is shorter than the disk.
    let base = File::create(&image).unwrap();
    base.write_all_at(&[0x11; 50_000], 0).unwrap();
    base.write_all_at(&[0x22; 9_000], 120_000).unwrap();
    let mut model = vec![0; BYTES as usize];
    base.read_exact_at(&mut [0; 1], 0).unwrap_err();
    File::open(&image).unwrap().read_exact_at(&mut model[..129_000], 0).unwrap();
    Stack::create(&dir, BYTES).unwrap();
    std::os::unix::fs::symlink(&image, dir.join("base")).unwrap();
    let kind = BaseKind::Image { path: "base".into(), bytes: 129_000 };
    Description::new(BYTES, kind, false).save(&dir).unwrap();

    let mut volume = open(&dir, &image);
    let mut frozen: Vec<Frozen> = Vec::new();
    let mut at_freeze = model.clone();
    for step in steps {
        let end = |at: u64, bytes: u64| (at + bytes).min(BYTES);
        match step {
            Step::Write(at, bytes, fill) => {
                let range = at as usize..end(at, bytes) as usize;
                model[range.clone()].fill(fill);
                volume.write(at, &model[range]).unwrap();
            }
            Step::Zero(at, bytes) => {
                model[at as usize..end(at, bytes) as usize].fill(0);
                volume.zero(at..end(at, bytes)).unwrap();
            }
            Step::Trim(at, bytes) => {
                let (first, last) = (at.next_multiple_of(4_096), end(at, bytes));
                let last = if last == BYTES { last } else { last / 4_096 * 4_096 };
                if first < last {
                    model[first as usize..last as usize].fill(0);
                }
                volume.trim(at..end(at, bytes)).unwrap();
            }
            Step::Freeze => {
                let layer = volume.stack().active().id();
                match volume.change(|stack| stack.freeze(layer)) {
                    Ok(()) => {
                        let before = std::mem::replace(&mut at_freeze, model.clone());
                        frozen.push(Frozen { layer, content: model.clone(), before });
                        // Repeat the request, as after a lost reply.
                        volume.change(|stack| stack.freeze(layer)).unwrap();
                    }
                    Err(error) => {
                        assert!(matches!(error, FreezeError::Busy) && frozen.len() == 2, "{error}");
                    }
                }
            }
            Step::Fold | Step::HalfFold if frozen.is_empty() => {}
            Step::Fold | Step::HalfFold => {
                let (layer, lower) = volume.stack().oldest_frozen().unwrap();
                assert_eq!(layer.id(), frozen[0].layer);
                if matches!(step, Step::HalfFold) {
                    copy_down(&layer, &lower, &[4_096..8_192, 65_536..1 << 40]).unwrap();
                } else {
                    copy_down(&layer, &lower, &[]).unwrap();
                    volume.change(|stack| stack.remove_folded(layer.id())).unwrap();
                    frozen.remove(0);
                }
            }
            Step::Kill => volume = open(&dir, &image),
        }
        assert!(content(&volume) == model);
        check_extents(&volume, &model);
        frozen.iter().for_each(|frozen| check_frozen(&dir, frozen));
    }
    assert!(content(&open(&dir, &image)) == model);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
    #[test]
    fn a_volume_matches_an_array_across_kills(steps in prop::collection::vec(step(), 1..25)) {
        run(steps);
    }
}

#[test]
fn incomplete_work_of_a_killed_process_is_undone() {
    let root = tempfile::tempdir().unwrap();
    let (dir, image) = (root.path().join("disk"), root.path().join("image"));
    fs::create_dir(&dir).unwrap();
    fs::write(&image, vec![1; BYTES as usize]).unwrap();
    Stack::create(&dir, BYTES).unwrap();
    let volume = open(&dir, &image);
    // Data that was written but not yet marked.
    File::options().write(true).open(dir.join("layer-1.data")).unwrap().write_all_at(&[9; 4_096], 0).unwrap();
    // A partly created layer, a prepared layer and a partly removed layer.
    fs::write(dir.join("layer-2.new"), b"x").unwrap();
    crate::disk::storage::stack::create_layer(&dir, 3, BYTES).unwrap();
    fs::write(dir.join("layer-7.data"), b"x").unwrap();
    assert!(content(&volume) == vec![1; BYTES as usize]);
    let volume = open(&dir, &image);
    assert!(content(&volume) == vec![1; BYTES as usize]);
    let mut names: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    assert_eq!(names, ["layer-1.data", "layer-1.map", "lower.data", "lower.map"]);
}

/// With four concurrent writers, freezes and folds, each block keeps what its writers wrote last.
#[test]
fn writers_do_not_disturb_each_other() {
    let root = tempfile::tempdir().unwrap();
    let (dir, image) = (root.path().join("disk"), root.path().join("image"));
    fs::create_dir(&dir).unwrap();
    fs::write(&image, vec![0xff; BYTES as usize]).unwrap();
    Stack::create(&dir, BYTES).unwrap();
    let volume = open(&dir, &image);
    std::thread::scope(|scope| {
        for writer in 0..4_u64 {
            let volume = &volume;
            scope.spawn(move || {
                for round in 0..150_u64 {
                    // Each writer owns a quarter of every block.
                    for block in 0..40 {
                        let at = block * 4_096 + writer * 1_024;
                        volume.write(at, &[(round % 250) as u8; 1_024]).unwrap();
                        let mut found = [0; 1_024];
                        volume.read(at, &mut found).unwrap();
                        assert_eq!(found, [(round % 250) as u8; 1_024], "writer {writer}, block {block}");
                    }
                }
            });
        }
        scope.spawn(|| {
            for _ in 0..40 {
                let layer = volume.stack().active().id();
                volume.change(|stack| stack.freeze(layer)).unwrap();
                let (layer, lower) = volume.stack().oldest_frozen().unwrap();
                copy_down(&layer, &lower, &[]).unwrap();
                volume.change(|stack| stack.remove_folded(layer.id())).unwrap();
            }
        });
    });
    assert!(content(&volume)[..40 * 4_096].iter().all(|byte| *byte == 149));
    let volume = open(&dir, &image);
    assert!(content(&volume)[..40 * 4_096].iter().all(|byte| *byte == 149));
}

#[test]
fn a_queued_trim_spares_what_is_written_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let image = tempfile::NamedTempFile::new().unwrap();
    fs::write(&image, vec![1; BYTES as usize]).unwrap();
    Stack::create(dir.path(), BYTES).unwrap();
    let volume = open(dir.path(), image.path());
    volume.trims.pace(Instant::now(), Some(1));
    volume.trim(0..BYTES).unwrap();
    volume.write(5_000, b"kept").unwrap();
    while volume.trims.has_work() {
        volume.continue_trims();
    }
    let mut expected = vec![0; BYTES as usize];
    expected[4_096..8_192].fill(1);
    expected[5_000..5_004].copy_from_slice(b"kept");
    assert!(content(&volume) == expected);
}
