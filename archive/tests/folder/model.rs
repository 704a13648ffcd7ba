//! Seeded histories of several clusters on one archive, with real stores and a model of time and elections.
//!
//! After every step, no snapshot has gone that its cluster's retention or a pin keeps, all others are intact, and no
//! node of a majority calls the archive younger than it is. `SUSTAIN_ARCHIVE_SEEDS=FIRST..END` chooses other seeds.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_archive::{
    ArchiveError, Archived, Bucket, Histories, Keep, Lead, Members, Now, Options, Policies, Prune, Record,
    Schedule, Series, SeriesName, Standing, Survey, Upload, Verified, read_histories, verify,
};
use sustain_proto::{NodeId, PinName, SnapshotId, Term, TermOrigin};
use sustain_store::{DirectoryTarget, FileSource, NoProgress, PushLineage, PushRequest, SnapshotInfo, Store};

use super::{HOUR_MS, definitions, fetch, new_store, node, open_folder};

const SCHEDULE: Schedule = Schedule { every_ms: HOUR_MS, stale_ms: 3 * HOUR_MS };
const DAY_MS: u64 = 24 * HOUR_MS;
const STEPS: usize = 120;

struct Node {
    id: NodeId,
    record: Record,
    /// How far its clock is wrong.
    skew_ms: i64,
}

/// A primary, and the nodes that follow it.
#[derive(Clone)]
struct Side {
    term: Term,
    origin: Option<TermOrigin>,
    branch: Vec<SnapshotInfo>,
    nodes: Vec<usize>,
    /// Whether its nodes may serve. A minority of a synchronous service may not.
    serves: bool,
}

struct Cluster {
    /// The nodes share one store, and see only their side's branch in it.
    store: Store,
    members: Members,
    nodes: Vec<Node>,
    majority: Side,
    minority: Option<Side>,
    greatest_counter: u64,
    keep: Keep,
    pins: BTreeMap<PinName, SnapshotId>,
    /// The snapshot of its last complete upload.
    uploaded: Option<SnapshotId>,
    is_alive: bool,
}

/// What the model knows of a snapshot.
struct Truth {
    cluster: usize,
    taken_ms: u64,
    info: SnapshotInfo,
    /// The snapshots that it contains, including itself.
    ancestors: BTreeSet<SnapshotId>,
    contents: String,
}

/// How an upload is cut short.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Kill {
    Never,
    /// The node dies before this many packs, manifests and deletions.
    After(u32),
    /// The node dies while it writes this record.
    Writing(&'static str),
}

struct World {
    random: StdRng,
    directory: tempfile::TempDir,
    name: SeriesName,
    now_ms: u64,
    clusters: Vec<Cluster>,
    /// The cluster that has the clients. The other living ones are rehearsals.
    real: usize,
    truths: BTreeMap<SnapshotId, Truth>,
    nodes_made: u8,
    /// The steps so far, and how often each outcome has occurred.
    trace: Vec<String>,
    seen: BTreeMap<&'static str, u32>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            // The syncs of a disk would take most of the time.
            directory: tempfile::tempdir_in("/dev/shm").unwrap(),
            name: SeriesName::created("mail".parse().unwrap(), "0123".to_owned()),
            now_ms: 20_000 * DAY_MS,
            clusters: Vec::new(),
            real: 0,
            truths: BTreeMap::new(),
            nodes_made: 0,
            trace: vec![format!("seed {seed}")],
            seen: BTreeMap::new(),
        };
        let store = new_store(&world.path("store 0"));
        let keep = world.any_keep();
        world.add_cluster(store, Vec::new(), keep);
        world.poll(0, 0, Kill::Never, false);
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn bucket(&self) -> Bucket {
        open_folder(&self.path("archive"), Options::default())
    }

    fn note(&mut self, outcome: &'static str) {
        *self.seen.entry(outcome).or_default() += 1;
    }

    #[track_caller]
    fn ensure(&self, is_true: bool, what: &str) {
        assert!(is_true, "{what} after:\n{}", self.trace.join("\n"));
    }

    fn any_keep(&mut self) -> Keep {
        let [keep_last, keep_hourly, keep_daily] = [4, 4, 3].map(|end| self.random.random_range(0..end));
        Keep { keep_last, keep_hourly, keep_daily, ..Keep::NOTHING }
    }

    fn new_node(&mut self) -> Node {
        self.nodes_made += 1;
        Node { id: node(self.nodes_made), record: Record::new(self.now_ms), skew_ms: 0 }
    }

    fn clock(&self, node: &Node) -> Now {
        Now { wall_ms: self.now_ms.saturating_add_signed(node.skew_ms), monotonic_ms: self.now_ms }
    }

    /// Starts a cluster, and sets its archive without naming a retention. It must get `keep`.
    fn add_cluster(&mut self, store: Store, branch: Vec<SnapshotInfo>, keep: Keep) -> usize {
        let nodes: Vec<Node> = (0..3).map(|_| self.new_node()).collect();
        let members: Members = nodes.iter().map(|node| node.id).collect();
        let counter = branch.last().map_or(0, |newest| newest.term.counter) + 1;
        let majority = Side {
            term: Term { counter, node: nodes[0].id, nonce: 0 },
            origin: branch.last().map(|newest| TermOrigin { parent: newest.term, seq: newest.seq }),
            branch,
            nodes: vec![0, 1, 2],
            serves: true,
        };
        let bucket = self.bucket();
        let survey = Survey::of(&bucket, nodes[0].id, &members, std::slice::from_ref(&self.name)).unwrap();
        let default = if self.clusters.is_empty() { keep } else { Keep::default() };
        self.ensure(survey.retention(default, false) == Some(keep), "the retention is not inherited");
        survey.record(keep).unwrap();
        self.clusters.push(Cluster {
            store,
            members,
            nodes,
            majority,
            minority: None,
            greatest_counter: counter,
            keep,
            pins: BTreeMap::new(),
            uploaded: None,
            is_alive: true,
        });
        self.write(self.clusters.len() - 1, false);
        self.clusters.len() - 1
    }

    /// Lets the primary of one side take a snapshot.
    fn write(&mut self, number: usize, is_minority: bool) {
        self.now_ms += 1;
        let contents = format!("state {}", self.truths.len());
        fs::write(self.path("state"), &contents).unwrap();
        let cluster = &self.clusters[number];
        let side = cluster.minority.as_ref().filter(|_| is_minority).unwrap_or(&cluster.majority);
        let parent = side.branch.last();
        let lineage = PushLineage::Explicit {
            term: side.term,
            origin: side.origin,
            parents: parent.map(|parent| parent.id).into_iter().collect(),
            seq: parent.map_or(0, |parent| parent.seq) + 1,
        };
        let time_ms = self.clock(&cluster.nodes[side.nodes[0]]).wall_ms;
        let mut push = cluster
            .store
            .begin_push(PushRequest { service: self.name.service.clone(), lineage, time_ms })
            .unwrap();
        push.ingest(&"state".parse().unwrap(), &FileSource::open(&self.path("state")).unwrap()).unwrap();
        let id = push.commit().unwrap().snapshot;
        let info = cluster.store.snapshots(None).unwrap().into_iter().find(|it| it.id == id).unwrap();
        let mut ancestors =
            parent.map(|parent| self.truths[&parent.id].ancestors.clone()).unwrap_or_default();
        ancestors.insert(id);
        let cluster = &mut self.clusters[number];
        cluster
            .minority
            .as_mut()
            .filter(|_| is_minority)
            .unwrap_or(&mut cluster.majority)
            .branch
            .push(info.clone());
        self.truths.insert(id, Truth { cluster: number, taken_ms: self.now_ms, info, ancestors, contents });
    }

    /// Returns a side on which the first of `nodes` has taken over, possibly from an older snapshot.
    fn take_over(&mut self, number: usize, nodes: Vec<usize>) -> Side {
        let lost = self.random.random_range(0..3);
        let cluster = &mut self.clusters[number];
        let mut branch = cluster.majority.branch.clone();
        branch.truncate(branch.len().saturating_sub(lost).max(1));
        cluster.greatest_counter += 1;
        Side {
            term: Term { counter: cluster.greatest_counter, node: cluster.nodes[nodes[0]].id, nonce: 0 },
            origin: branch.last().map(|newest| TermOrigin { parent: newest.term, seq: newest.seq }),
            branch,
            nodes,
            serves: true,
        }
    }

    fn partition(&mut self, number: usize) {
        let cluster = &mut self.clusters[number];
        if let Some(minority) = cluster.minority.take() {
            cluster.majority.nodes.extend(minority.nodes);
            return;
        }
        let before = cluster.majority.clone();
        let (first, others) = before.nodes.split_at(1);
        let minority = if self.random.random_bool(0.7) {
            self.clusters[number].majority = self.take_over(number, others.to_vec());
            Side { nodes: first.to_vec(), serves: self.random.random(), ..before.clone() }
        } else {
            self.clusters[number].majority.nodes.pop();
            self.take_over(number, others[1..].to_vec())
        };
        self.clusters[number].minority = Some(minority);
    }

    fn fail_over(&mut self, number: usize, is_lost: bool) {
        let mut nodes = self.clusters[number].majority.nodes.clone();
        if is_lost {
            let replacement = self.new_node();
            self.clusters[number].members.insert(replacement.id);
            self.clusters[number].nodes[nodes[0]] = replacement;
        }
        nodes.rotate_left(1);
        self.clusters[number].majority = self.take_over(number, nodes);
    }

    /// Starts a cluster from the snapshot that `recover` returns.
    fn recover(&mut self) -> usize {
        let store = new_store(&self.path(&format!("store {}", self.clusters.len())));
        let bucket = self.bucket();
        let series = Series::read(&bucket, &self.name).unwrap();
        let latest = series.latest().unwrap();
        self.restore(&series, latest, &store);
        let owner = &series.histories.owner().unwrap().members;
        let keep = self.clusters.iter().find(|it| !it.members.is_disjoint(owner)).unwrap().keep;
        self.add_cluster(store, vec![self.truths[&latest].info.clone()], keep)
    }

    fn restore(&self, series: &Series<'_>, id: SnapshotId, store: &Store) {
        fetch(series, id, store).unwrap();
        let out = tempfile::tempdir_in(self.path("")).unwrap();
        store.restore(id, &DirectoryTarget::new(out.path().join("out")), &NoProgress).unwrap();
        let contents = fs::read_to_string(out.path().join("out/state")).unwrap();
        self.ensure(contents == self.truths[&id].contents, "a snapshot has other contents");
    }

    fn standing(&self, number: usize, index: usize) -> Standing {
        let cluster = &self.clusters[number];
        let minority = cluster.minority.as_ref().filter(|side| side.nodes.contains(&index));
        let side = minority.unwrap_or(&cluster.majority);
        let running = Lead::Running { term: side.term, has_majority: minority.is_none() };
        Standing {
            node: cluster.nodes[index].id,
            members: cluster.members.clone(),
            lead: if side.serves { running } else { Lead::Absent },
            branch: if side.serves { side.branch.clone() } else { Vec::new() },
            is_current: side.serves,
        }
    }

    /// Does what a node does in one round.
    fn poll(&mut self, number: usize, index: usize, kill: Kill, is_claim: bool) {
        let standing = self.standing(number, index);
        let now = self.clock(&self.clusters[number].nodes[index]);
        let histories = read_histories(&self.bucket(), &self.name).unwrap();
        let mut record = self.clusters[number].nodes[index].record.clone();
        record.observe(&histories, &standing, SCHEDULE, now);
        let mut outcome = Ok(None);
        if is_claim || SCHEDULE.is_due(&histories, &standing, &record, now.wall_ms) {
            outcome = self.upload(number, &standing, now, kill, is_claim).map(Some);
        }
        self.trace.push(format!("  {outcome:?}"));
        match &outcome {
            Ok(None) => {}
            Ok(Some(latest)) => {
                self.clusters[number].uploaded = Some(*latest);
                record.observe(
                    &read_histories(&self.bucket(), &self.name).unwrap(),
                    &standing,
                    SCHEDULE,
                    now,
                );
            }
            Err(ArchiveError::NotRunning) => self.note("a node without a primary has waited"),
            Err(ArchiveError::Superseded) => self.note("a replaced primary was refused"),
            Err(error) => {
                self.ensure(kill != Kill::Never, &error.to_string());
                self.note("an upload was killed");
                // The upload may have replaced the head before it was killed.
                self.clusters[number].uploaded = None;
                record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
                record.observe(
                    &read_histories(&self.bucket(), &self.name).unwrap(),
                    &standing,
                    SCHEDULE,
                    now,
                );
            }
        }
        self.clusters[number].nodes[index].record = record;
        if matches!(standing.lead, Lead::Running { has_majority: true, .. }) {
            self.check_report(number, index, outcome.is_ok(), is_claim && outcome.is_ok());
        }
    }

    fn upload(
        &self,
        number: usize,
        standing: &Standing,
        now: Now,
        kill: Kill,
        is_claim: bool,
    ) -> Result<SnapshotId, ArchiveError> {
        let options = Options::default();
        let bucket = open_folder(&self.path("archive"), options.clone());
        let steps = Cell::new(0);
        let step = || {
            if kill == Kill::After(steps.replace(steps.get() + 1)) {
                options.cancel.cancel();
            }
        };
        let obstacle = match kill {
            Kill::Writing(record) => self.path(&format!("archive/{}/{record}.new", self.name)),
            _ => self.path("no obstacle"),
        };
        fs::create_dir(&obstacle).unwrap();
        let upload = Upload {
            store: &self.clusters[number].store,
            series: &self.name,
            standing,
            recheck: &|| {
                step();
                standing.clone()
            },
            began_ms: now.wall_ms,
            is_claim,
            definitions: &definitions(&self.name),
            unrecorded: None,
            backfill_max: Duration::MAX,
            damaged: &[],
            has_failed_verification: false,
            has_recovery_file: true,
            progress: &|_, _| step(),
        };
        let outcome = upload.run(&bucket);
        fs::remove_dir(obstacle).unwrap();
        Ok(outcome?.latest)
    }

    /// Compares what a node of a majority reports, just after it has looked, with what `recover` would return.
    fn check_report(&mut self, number: usize, index: usize, has_succeeded: bool, has_claimed: bool) {
        let latest = &self.truths[&Series::read(&self.bucket(), &self.name).unwrap().latest().unwrap()];
        let cluster = &self.clusters[number];
        let node = &cluster.nodes[index];
        let report = node.record.report(&self.name.service, SCHEDULE, self.clock(node));
        let lacking = cluster.majority.branch.iter().find(|it| !latest.ancestors.contains(&it.id));
        let age_ms = lacking.map_or(0, |first| self.now_ms - self.truths[&first.id].taken_ms);
        let is_true = report.is_stale || report.age_ms.is_none_or(|reported_ms| reported_ms >= age_ms);
        self.ensure(is_true, &format!("the archive is {age_ms} ms old, and the node reports {report:?}"));
        let is_on_branch =
            self.truths[&cluster.majority.branch.last().unwrap().id].ancestors.contains(&latest.info.id);
        let is_displaced = report.rival.is_some_and(|rival| rival.is_owner);
        if has_succeeded {
            self.ensure(
                is_on_branch || is_displaced,
                "recover returns another branch, and the node does not say so",
            );
            let must_own =
                has_claimed || (number == 0 && !self.seen.contains_key("a recovered cluster has claimed"));
            self.ensure(!(must_own && is_displaced), "a copy keeps the archive");
            self.ensure(is_displaced || !report.is_stale, "the archive is stale after a round");
        }
        if report.rival.is_some() {
            self.note(if is_displaced {
                "a copy has said that it is displaced"
            } else {
                "an owner has named a copy"
            });
        }
    }

    fn toggle_pin(&mut self, number: usize) {
        let name: PinName = format!("pin-{}", self.random.random_range(0..2)).parse().unwrap();
        let cluster = &mut self.clusters[number];
        if cluster.pins.remove(&name).is_some() {
            cluster.store.unpin(&name).unwrap();
        } else {
            let newest = cluster.majority.branch.last().unwrap().id;
            cluster.store.pin(newest, &name).unwrap();
            cluster.pins.insert(name, newest);
        }
    }

    fn set_retention(&mut self, number: usize, index: usize) {
        let keep = self.any_keep();
        let standing = self.standing(number, index);
        Survey::of(&self.bucket(), standing.node, &standing.members, &[]).unwrap().record(keep).unwrap();
        self.clusters[number].keep = keep;
    }

    fn prune_elsewhere(&self) {
        let bucket = self.bucket();
        let series = Series::read(&bucket, &self.name).unwrap();
        let selected = Prune::Expired.select(&series, &Policies::read(&bucket).unwrap());
        Prune::Expired.run(&bucket, &self.name, node(0), &selected).unwrap();
    }

    /// Takes one random step, and returns the clusters whose snapshots it may remove.
    fn step(&mut self) -> Vec<usize> {
        self.now_ms += [1_000, 300_000, HOUR_MS, 2 * HOUR_MS, 9 * HOUR_MS][self.random.random_range(0..5)];
        let living: Vec<usize> = (0..self.clusters.len()).filter(|it| self.clusters[*it].is_alive).collect();
        let number = living[self.random.random_range(0..living.len())];
        let index = self.random.random_range(0..3);
        let action = self.random.random_range(0..100);
        let kills = [
            Kill::After(self.random.random_range(0..5)),
            Kill::Writing("histories"),
            Kill::Writing("summary.json"),
        ];
        let kill = if action < 10 { kills[action % 3] } else { Kill::Never };
        self.trace
            .push(format!("{}: action {action} at node {index} of cluster {number}, {kill:?}", self.now_ms));
        match action {
            0..45 => {
                self.poll(number, index, kill, false);
                return if self.standing(number, index).lead == Lead::Absent {
                    Vec::new()
                } else {
                    vec![number]
                };
            }
            45..72 => self.write(number, action % 3 == 0),
            72..78 => self.partition(number),
            78..82 => self.fail_over(number, action == 78),
            82..85 if living.len() < 3 => drop(self.recover()),
            85 if number != self.real => self.clusters[number].is_alive = false,
            86 => {
                self.clusters[self.real].is_alive = false;
                self.real = self.recover();
            }
            87 if self.real > 0 => {
                self.note("a recovered cluster has claimed");
                self.poll(self.real, self.clusters[self.real].majority.nodes[0], Kill::Never, true);
                return vec![self.real];
            }
            88..92 => {
                let skews = [0, 0, 400, -400].map(|days| days * DAY_MS as i64);
                self.clusters[number].nodes[index].skew_ms = skews[self.random.random_range(0..4)];
            }
            92..96 => self.toggle_pin(number),
            96..98 => self.set_retention(number, index),
            _ => {
                self.prune_elsewhere();
                return (0..self.clusters.len()).collect();
            }
        }
        Vec::new()
    }

    /// The snapshots among `archived` that a cluster's retention keeps, in the order in which they were taken.
    fn kept(&self, number: usize, archived: &BTreeSet<SnapshotId>) -> BTreeSet<SnapshotId> {
        let mut own: Vec<&SnapshotInfo> = archived
            .iter()
            .map(|id| &self.truths[id])
            .filter(|it| it.cluster == number)
            .map(|it| &it.info)
            .collect();
        own.sort_by_key(|info| std::cmp::Reverse((info.term, info.seq)));
        let Keep { keep_last, keep_hourly, keep_daily, .. } = self.clusters[number].keep;
        let mut kept: BTreeSet<SnapshotId> =
            own.iter().take(keep_last as usize).map(|info| info.id).collect();
        for (count, period_ms) in [(keep_hourly, HOUR_MS), (keep_daily, DAY_MS)] {
            let mut periods = BTreeSet::new();
            let newest = own.iter().filter(|info| periods.insert(info.time_ms / period_ms));
            kept.extend(newest.take(count as usize).map(|info| info.id));
        }
        kept
    }

    /// Checks what a step has removed, and that the rest is intact. Returns the archived snapshots.
    fn check_archive(&mut self, before: &[Archived], may_prune: &[usize]) -> Vec<Archived> {
        let bucket = self.bucket();
        let series = Series::read(&bucket, &self.name).unwrap();
        let after = series.snapshots();
        let all: BTreeSet<SnapshotId> = before.iter().chain(&after).map(|it| it.snapshot).collect();
        for gone in before.iter().filter(|it| series.position(it.snapshot).is_none()) {
            let id = gone.snapshot;
            let number = self.truths[&id].cluster;
            self.ensure(may_prune.contains(&number), "a snapshot was removed by a node that may not");
            self.ensure(!self.kept(number, &all).contains(&id), "a retained snapshot was removed");
            let is_pinned = |it: &Cluster| gone.pins.iter().any(|name| it.pins.get(name) == Some(&id));
            self.ensure(!is_pinned(&self.clusters[number]), "a pinned snapshot was removed");
            self.ensure(
                self.clusters.iter().all(|it| it.uploaded != Some(id)),
                "a cluster's latest was removed",
            );
            self.note("a snapshot has expired");
        }
        let mut report = Verified::default();
        verify(&series, &NoProgress, &mut report).unwrap();
        self.ensure(report.damaged_objects.is_empty(), &format!("{report:?}"));
        after
    }

    /// Checks that a step has given the archive neither to a replaced primary, nor back to a displaced copy.
    fn check_heads(&self, before: &Histories) {
        let after = read_histories(&self.bucket(), &self.name).unwrap();
        let owns = |all: &Histories, it: &Cluster| all.owner().is_some_and(|owner| owner.is_of(&it.members));
        for cluster in &self.clusters {
            let term = |all: &Histories| Some(all.of(&cluster.members)?.head.branch?.term);
            let is_fenced = term(&after) >= term(before) || term(&after) == Some(cluster.majority.term);
            self.ensure(is_fenced, "a replaced primary has taken the archive");
        }
        if owns(before, &self.clusters[0]) && !self.seen.contains_key("a recovered cluster has claimed") {
            let mut displaced = self.clusters[1..].iter().filter(|it| before.of(&it.members).is_some());
            self.ensure(
                !displaced.any(|it| owns(&after, it)),
                "a displaced copy has taken the archive again",
            );
        }
    }

    /// No age shrinks while time passes, whatever the clocks do.
    fn ages(&self) -> BTreeMap<NodeId, (Record, Option<u64>)> {
        let nodes = self.clusters.iter().flat_map(|cluster| &cluster.nodes);
        let age = |node: &Node| node.record.report(&self.name.service, SCHEDULE, self.clock(node));
        nodes
            .map(|node| (node.id, (node.record.clone(), age(node).age_ms.filter(|_| !age(node).is_stale))))
            .collect()
    }
}

fn run(seed: u64) -> BTreeMap<&'static str, u32> {
    let mut world = World::new(seed);
    let mut archived = Vec::new();
    for _ in 0..STEPS {
        let ages = world.ages();
        let histories = read_histories(&world.bucket(), &world.name).unwrap();
        let may_prune = world.step();
        world.check_heads(&histories);
        archived = world.check_archive(&archived, &may_prune);
        for (node, (record, age_ms)) in world.ages() {
            if let Some((_, before_ms)) = ages.get(&node).filter(|(before, _)| *before == record) {
                world.ensure(age_ms.is_none() || age_ms >= *before_ms, "an age has shrunk without an upload");
            }
        }
    }
    let bucket = world.bucket();
    let series = Series::read(&bucket, &world.name).unwrap();
    let store = new_store(&world.path("last store"));
    for it in archived {
        world.restore(&series, it.snapshot, &store);
    }
    world.seen
}

#[test]
fn no_history_of_faults_costs_a_kept_snapshot_or_hides_the_age() {
    check("0..3");
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_no_history_of_faults_costs_a_kept_snapshot_or_hides_the_age() {
    check("0..16");
}

fn check(default_seeds: &str) {
    let seeds = std::env::var("SUSTAIN_ARCHIVE_SEEDS").unwrap_or_else(|_| default_seeds.to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut seen = BTreeSet::new();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        seen.extend(run(seed).into_keys());
    }
    assert_eq!(seen.len(), 7, "some outcomes have never occurred: {seen:?}");
}
