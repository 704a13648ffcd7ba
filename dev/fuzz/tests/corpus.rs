//! Runs each target on its corpus and thousands of mutations, checking for panics, memory use and run time.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sustain_fuzz::{Mutations, TARGETS, Target};

/// Mutations per target in the gate and in the slow tier; `SUSTAIN_FUZZ_MUTATIONS` overrides both.
const MUTATIONS: usize = 1_000;
const MUTATIONS_LONG: usize = 10_000;

/// Maximum peak allocation of a target: enough for a decoded index and the directory of a full pack.
const MEMORY_BYTES_MAX: usize = 512 << 20;

/// The time limit for one input, allowing for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
}

/// An allocator that tracks each thread's current and peak allocation.
struct Counting;

#[expect(
    unsafe_code,
    reason = "`GlobalAlloc` is an unsafe trait; this implementation delegates to the system allocator"
)]
// SAFETY: every call goes to the system's allocator with the same arguments.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _ = ALLOCATED.try_with(|allocated| {
            allocated.set(allocated.get().saturating_add(layout.size()));
            let _ = PEAK.try_with(|peak| peak.set(peak.get().max(allocated.get())));
        });
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        let _ = ALLOCATED.try_with(|allocated| allocated.set(allocated.get().saturating_sub(layout.size())));
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn corpus(target: &Target) -> Vec<Vec<u8>> {
    let corpus_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
    let mut paths: Vec<PathBuf> = fs::read_dir(&corpus_dir)
        .unwrap_or_else(|error| panic!("{}: {error}", corpus_dir.display()))
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "{} has no corpus", target.name);
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

fn run(target: &Target, bytes: &[u8], what: &str) {
    ALLOCATED.set(0);
    PEAK.set(0);
    let started = Instant::now();
    let outcome = std::panic::catch_unwind(|| (target.run)(bytes));
    let (took, peak) = (started.elapsed(), PEAK.get());
    if outcome.is_err() || took > TIMEOUT || peak > MEMORY_BYTES_MAX {
        let name = format!("{}-{}", target.name, &blake3::hash(bytes).to_hex()[..16]);
        let saved = std::env::temp_dir().join(name);
        fs::write(&saved, bytes).unwrap();
        panic!(
            "{} failed on {what}: {took:?}, {peak} bytes; the input is in {}",
            target.name,
            saved.display()
        );
    }
}

fn run_corpus(target: &Target, mutations: usize) {
    let seeds = corpus(target);
    for (number, seed) in seeds.iter().enumerate() {
        run(target, seed, &format!("seed {number}"));
    }
    let count = std::env::var("SUSTAIN_FUZZ_MUTATIONS").ok().and_then(|count| count.parse().ok());
    let longest = seeds.iter().map(Vec::len).max().unwrap_or(0) + 1_024;
    for (number, bytes) in Mutations::new(&seeds, 1, longest).take(count.unwrap_or(mutations)).enumerate() {
        run(target, &bytes, &format!("mutation {number}"));
    }
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_every_target_survives_its_mutations() {
    for target in &TARGETS {
        run_corpus(target, MUTATIONS_LONG);
    }
}

macro_rules! targets {
    ($($test:ident $name:literal)*) => {
        $(#[test]
        fn $test() {
            run_corpus(TARGETS.iter().find(|target| target.name == $name).unwrap(), MUTATIONS);
        })*

        #[test]
        fn every_target_has_a_test_and_a_corpus() {
            let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(names, [$($name),*]);
            let corpus_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
            let entries = fs::read_dir(corpus_dir).unwrap().map(|entry| entry.unwrap().file_name());
            let mut found: Vec<String> = entries.map(|name| name.into_string().unwrap()).collect();
            found.sort();
            let mut names = names;
            names.sort_unstable();
            assert_eq!(found, names, "one corpus directory per target");
        }
    };
}

targets! {
    pack "pack"
    directory "directory"
    block "block"
    manifest "manifest"
    index "index"
    node "node"
    page "page"
    frame "frame"
    pin "pin"
    pin_report "pin-report"
    checked "checked"
    key_file "key-file"
    journal "journal"
    segment "segment"
    sheet "sheet"
    ext4 "ext4"
    nbd "nbd"
    disk_stream "disk-stream"
    image_header "image-header"
    join "join"
    swim "swim"
    datagram "datagram"
    keeper "keeper"
    partitions "partitions"
    boot_files "boot-files"
    definitions "definitions"
    recovery_file "recovery-file"
    archive "archive"
    dns "dns"
    opening "opening"
    guest_frames "guest-frames"
    lan_packet "lan-packet"
    log_messages "log-messages"
    log_file "log-file"
    log_segments "log-segments"
    checkpoint "checkpoint"
    gateway_frames "gateway-frames"
    gateway_router "gateway-router"
    gateway_entry "gateway-entry"
    gateway_image "gateway-image"
}
