//! Push, import and rebase with one changed page, in states of growing size.
//!
//! The first snapshot goes straight into a node's store, because its source would not fit beside it. The standbys'
//! stores begin as copies whose packs are hard links. Everything after that passes through running daemons, except
//! that an import has no command, and is timed as the library calls that a standby makes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::Value;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{NodeId, RegionName, SnapshotId};
use sustain_store::{
    Generated, KeySource, NoProgress, PushLineage, PushRequest, RegionSource, Store, StoreOptions,
};
use sustain_testkit::cluster::{Cluster, Layout};
use sustain_testkit::random::noise;
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::observe::{Process, timed};
use crate::options::Options;

const GIB: u64 = 1 << 30;
const CHUNK: u64 = CHUNK_BYTES as u64;
const SERVICE: &str = "large";
const REGION: &str = "disk0";

/// Incompressible bytes of this size.
struct Noise(u64);

impl RegionSource for Noise {
    fn bytes(&self) -> u64 {
        self.0
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut stream = blake3::Hasher::new().finalize_xof();
        stream.set_position(offset);
        stream.fill(buf);
        Ok(())
    }
}

/// The initial content of a state.
#[derive(Clone, Copy)]
enum Content {
    Random,
    Generated,
}

/// Milliseconds by the name of the step.
type Times = BTreeMap<&'static str, Vec<f64>>;

pub(crate) fn measure(options: &Options, report: &mut Report) -> Outcome<()> {
    use Content::Random;
    report.note(
        "input",
        "synthetic: `random` is incompressible, `generated` has distinct, highly compressible chunks",
    );
    let full = vec![(Random, GIB), (Random, 10 * GIB), (Random, 30 * GIB), (Content::Generated, 1_024 * GIB)];
    let (mut smallest, largest_random) = (None, options.pick(30 * GIB, GIB));
    for (content, bytes) in
        options.pick(full, vec![(Random, GIB / 8), (Random, GIB), (Content::Generated, 8 * GIB)])
    {
        let kind = if matches!(content, Random) { "random" } else { "generated" };
        let name = format!(
            "{kind}_{}",
            if bytes < GIB { format!("{}mib", bytes >> 20) } else { format!("{}gib", bytes >> 30) }
        );
        let mut cluster = options.cluster(3, Layout::Loopback)?;
        report.figure(&format!("{name}_first_push_seconds"), timed(|| seed(&cluster, content, bytes))? / 1e3);
        let times = change(&mut cluster, bytes, options.pick(9, 3))?;
        let medians: BTreeMap<_, _> = times
            .iter()
            .map(|(step, times)| (*step, report.samples(&format!("{name}_{step}_ms"), times)))
            .collect();
        if let Some(smallest) = &smallest {
            let smallest: &BTreeMap<&str, f64> = smallest;
            for step in ["push", "import", "rebase"] {
                report.judge(
                    &format!("{name}_{step}_to_smallest"),
                    medians[step] / smallest[step],
                    Target::AtMost(2.0),
                );
            }
        }
        smallest.get_or_insert(medians);
        for (node, role) in ["primary", "standby"].into_iter().enumerate() {
            let peak_mib = Process::of_node(&cluster, node)?.peak_resident_bytes()? / f64::from(1 << 20);
            report.judge(&format!("{name}_{role}_peak_mib"), peak_mib, Target::AtMost(512.0));
        }
        if matches!(content, Random) && bytes == largest_random {
            report.figure(&format!("{name}_verify_seconds"), timed(|| verify(&cluster, bytes))? / 1e3);
        }
    }
    Ok(())
}

fn open(cluster: &Cluster, directory: &Path) -> Outcome<Store> {
    let key = KeySource::Cluster(sustain_node::config::load(&cluster.config(0))?.cluster_keys()?);
    Ok(Store::open(directory, StoreOptions { key, create: true, ..StoreOptions::default() })?)
}

/// Reads and checks all that a standby stores.
fn verify(cluster: &Cluster, bytes: u64) -> Outcome<()> {
    let found = open(cluster, &cluster.config(1).with_file_name("store"))?.verify(&NoProgress)?;
    if found.is_good() && found.bytes >= bytes { Ok(()) } else { Err(format!("{found:?}").into()) }
}

/// Stores the first snapshot at the first node.
fn seed(cluster: &Cluster, content: Content, bytes: u64) -> Outcome<()> {
    let store = open(cluster, &cluster.config(0).with_file_name("store"))?;
    let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([0; 32]), nonce: 1 };
    let (request, region) = (PushRequest { service: SERVICE.parse()?, lineage, time_ms: 0 }, REGION.parse()?);
    let mut push = store.begin_push(request)?;
    match content {
        Content::Random => push.ingest(&region, &Noise(bytes))?,
        // As many packs as incompressible data would need.
        Content::Generated => push.ingest_generated(&region, Generated { bytes }, Some(256))?,
    }
    push.commit()?;
    Ok(())
}

/// Copies a store that nobody has open. Packs never change, so they are linked.
fn clone_store(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            clone_store(&from, &to)?;
        } else if from.extension().is_some_and(|extension| extension == "pack") {
            fs::hard_link(from, to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Starts the nodes, and changes one page for each push.
fn change(cluster: &mut Cluster, bytes: u64, rounds: u64) -> Outcome<Times> {
    let [first, second, third] = [0, 1, 2].map(|node| cluster.config(node).with_file_name("store"));
    let (imported, image) = (cluster.directory().join("imported"), cluster.directory().join("image"));
    [&second, &third, &imported].into_iter().try_for_each(|copy| clone_store(&first, copy))?;
    File::create(&image)?.set_len(bytes)?;
    rustix::fs::syncfs(File::open(&image)?)?;
    let mut times = Times::new();
    let mut record = |step, time_ms| times.entry(step).or_default().push(time_ms);
    record("open_store", timed(|| open(cluster, &imported))?);
    (0..3).try_for_each(|node| cluster.try_spawn(node))?;
    cluster.wait_for_peers(0);
    let (primary, standby) = (open(cluster, &first)?, open(cluster, &imported)?);
    let push = |number: u64, wait: &[&str]| {
        let position = (number + 1) * (bytes / CHUNK) / (2 * rounds + 2);
        let changed = change_page(&primary, &image, position)?;
        let arguments =
            ["push", SERVICE, "--region", &format!("{REGION}={}", image.display()), "--changed", &changed];
        Outcome::Ok(timed(|| cluster.try_at(0, &[&arguments, wait].concat()))?)
    };
    let durable = ["--wait", "durable", "--timeout", "5m"];
    record("first_durable_push", push(0, &durable)?);
    for round in 0..rounds {
        record("durable_push", push(2 * round + 1, &durable)?);
        import(&primary, &standby)?;
        record("push", push(2 * round + 2, &[])?);
        wait_until_durable(cluster);
        record("import", timed(|| import(&primary, &standby))?);
        record("rebase", timed(|| cluster.try_at(0, &["rebase", SERVICE]))?);
        wait_until_durable(cluster);
        let follow = || {
            let base = import(&primary, &standby)?;
            standby.mark_durable(base, 1)?;
            Outcome::Ok(standby.retire_superseded(base)?)
        };
        record("import_of_rebase", timed(follow)?);
    }
    compare(&open(cluster, &second)?, &image, bytes, rounds)?;
    Ok(times)
}

fn newest(store: &Store) -> Outcome<SnapshotId> {
    Ok(store.resolve(&format!("{SERVICE}@latest"))?)
}

fn read_chunk(store: &Store, position: u64) -> Outcome<Vec<u8>> {
    let mut chunk = vec![0; CHUNK_BYTES];
    store.open_snapshot(newest(store)?)?.read_chunk(&RegionName::new(REGION)?, position, &mut chunk)?;
    Ok(chunk)
}

/// Writes a stored chunk to the sparse image with one page changed. Returns the argument of `--changed`.
fn change_page(store: &Store, image: &Path, position: u64) -> Outcome<String> {
    let (mut chunk, list) = (read_chunk(store, position)?, image.with_extension("changed"));
    chunk[..4_096].copy_from_slice(&noise(position, 4_096));
    File::options().write(true).open(image)?.write_all_at(&chunk, position * CHUNK)?;
    fs::write(&list, format!("{} 4096\n", position * CHUNK))?;
    Ok(format!("{REGION}={}", list.display()))
}

/// Fails unless the store has every change.
fn compare(store: &Store, image: &Path, bytes: u64, rounds: u64) -> Outcome<()> {
    let (image, mut expected) = (File::open(image)?, vec![0; CHUNK_BYTES]);
    for position in (1..=2 * rounds + 1).map(|number| number * (bytes / CHUNK) / (2 * rounds + 2)) {
        image.read_exact_at(&mut expected, position * CHUNK)?;
        if read_chunk(store, position)? != expected {
            return Err(format!("the standby lacks the change of chunk {position}").into());
        }
    }
    Ok(())
}

/// Waits until the standby has the newest snapshot, so that its work does not disturb the next step.
fn wait_until_durable(cluster: &Cluster) {
    let newest = |node| {
        let log = cluster.at(node, &["log", SERVICE])?;
        let order = |snapshot: &&Value| (snapshot["seq"].as_u64(), snapshot["base"].is_null());
        Some(log.as_array()?.iter().max_by_key(order)?.clone())
    };
    cluster.wait("the replica", || {
        let (own, replica) = (newest(0)?, newest(1)?);
        (own["durable"] == true && own["id"] == replica["id"]).then_some(())
    });
}

/// Transfers the newest snapshot, and returns its id.
fn import(from: &Store, to: &Store) -> Outcome<SnapshotId> {
    let id = newest(from)?;
    let manifests = from.manifests_for(id)?;
    // A page of the pack list may name further packs.
    for _ in 0..2 {
        for pack in to.packs_lacking(&manifests)? {
            let reader = from.read_pack(pack)?;
            let mut bytes = vec![0; reader.len() as usize];
            reader.read_at(0, &mut bytes)?;
            let mut receiver = to.receive_pack(pack, bytes.len() as u64)?;
            receiver.write(&bytes)?;
            receiver.finish()?;
        }
    }
    to.import(&manifests)?;
    Ok(id)
}
