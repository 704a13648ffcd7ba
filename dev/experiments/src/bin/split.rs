//! Partitions and heals a mail cluster (the paper's figures 2 to 4), and records over time how many messages each
//! side has accepted and how many its mailboxes contain.
//!
//! Writes and plots `split.csv`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Common, Load, Part, Relay, Series, Spread, Table, count, wait_for_banner,
};

/// Partitions a mail cluster, heals it, and plots the messages on each side.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// Messages per minute on each side.
    #[arg(long, default_value_t = 60)]
    load: u32,
    /// Seconds before the partition, and seconds that it lasts.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

const NODES: u8 = 4;
/// The nodes of each side, and the one that its clients use. The service starts on the first node.
const SIDES: [(&[u8], usize); 2] = [(&[0, 1], 1), (&[2, 3], 3)];
const INTERVAL: Duration = Duration::from_secs(2);
/// The time allowed for a boot, a takeover or a merge.
const TIMEOUT: Duration = Duration::from_secs(900);
/// The time allowed for delivery after the last message was sent.
const SETTLING: Duration = Duration::from_secs(180);
/// The pause between two checks of the mailboxes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Seconds between two error bars.
const BARS_S: usize = 5;

const COLUMNS: [&str; 7] =
    ["round", "seconds", "phase", "accepted_first", "accepted_second", "found_first", "found_second"];

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let estimate = Duration::from_secs(120 + 3 * options.seconds);
    let part = |round: u32| Part { name: format!("round-{round}"), estimate, what: round };
    let parts: Vec<_> = (1..=options.common.rounds).map(part).collect();
    let table = options.common.measure("split", &COLUMNS, &parts, |round| measure(&options, *round))?;
    draw(&table, &options.common)
}

/// Polls the number of messages in the mailboxes. While a side has no primary, its last count is kept.
struct Reader {
    found: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
}

impl Reader {
    fn start(pop3: SocketAddr) -> Self {
        let reader = Self { found: Arc::default(), is_over: Arc::default() };
        let (found, is_over) = (Arc::clone(&reader.found), Arc::clone(&reader.is_over));
        std::thread::spawn(move || {
            while !is_over.load(SeqCst) {
                if let Ok(mails) = count(pop3) {
                    found.store(mails, SeqCst);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        reader
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.is_over.store(true, SeqCst);
    }
}

/// Records the counts of both sides.
struct Watch {
    table: Table,
    round: u32,
    began: Instant,
    relays: Vec<Relay>,
    readers: Vec<Reader>,
}

impl Watch {
    /// Records a row every second until `is_over`, and once more then.
    fn until(&mut self, phase: &str, mut is_over: impl FnMut(&Self) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let is_over = is_over(self);
            let seconds = format!("{:.1}", self.began.elapsed().as_secs_f64());
            let (accepted, found) = (self.accepted(), self.found());
            let (round, table) = (self.round, &mut self.table);
            table.row(&[&round, &seconds, &phase, &accepted[0], &accepted[1], &found[0], &found[1]])?;
            if is_over {
                return Ok(());
            }
            anyhow::ensure!(Instant::now() < deadline, "phase {phase} did not finish");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn accepted(&self) -> Vec<usize> {
        self.relays.iter().map(|relay| relay.accepted.all().len()).collect()
    }

    fn found(&self) -> Vec<usize> {
        self.readers.iter().map(|reader| reader.found.load(SeqCst)).collect()
    }
}

fn measure(options: &Options, round: u32) -> anyhow::Result<Table> {
    let mut cluster = options.common.merging_mail(NODES, INTERVAL)?;
    let (mut relays, mut readers, mut loads) = (Vec::new(), Vec::new(), Vec::new());
    for (_, node) in SIDES {
        let smtp = cluster.port(node, 25);
        // The spawned threads stay in the namespace.
        relays.push(cluster.on(node, || wait_for_banner(smtp).and_then(|()| Relay::start(smtp)))?);
        readers.push(cluster.on(node, || Reader::start(cluster.port(node, 110))));
    }
    // Until then, the other side has no snapshot to resume from.
    cluster.try_wait_for_durability(0, TIMEOUT)?;
    for (side, (_, node)) in SIDES.iter().enumerate() {
        let scratch = options.common.scratch.join(format!("side-{side}"));
        std::fs::create_dir_all(&scratch)?;
        let postal = cluster.bound_command(*node, "postal".as_ref());
        loads.push(Load::start(postal, relays[side].address, options.load, &scratch)?);
    }
    let began = Instant::now();
    let mut watch = Watch { table: Table::new(&COLUMNS), round, began, relays, readers };
    let phase = Duration::from_secs(options.seconds);
    watch.until("whole", |_| began.elapsed() >= phase)?;
    cluster.network_mut().partition(&SIDES.map(|(nodes, _)| nodes));
    let (cut, mut is_served) = (Instant::now(), None);
    // The phase is timed from when both sides have a primary.
    watch.until("cut", |watch| {
        // Ignore replies that were already in flight when the partition began.
        let since = cut + POLL_INTERVAL;
        let has_first = watch.relays[1].accepted.between(since, Instant::now().max(since)) > 0;
        is_served = is_served.or(has_first.then(Instant::now));
        is_served.is_some_and(|since| since.elapsed() >= phase)
    })?;
    cluster.network_mut().heal();
    let healed = Instant::now();
    watch.until("mended", |_| healed.elapsed() >= phase)?;
    drop(loads);
    let quiet = Instant::now();
    watch.until("quiet", |watch| {
        let accepted = watch.accepted().iter().sum();
        // Messages that are still missing then are part of the result.
        quiet.elapsed() > SETTLING || watch.found().into_iter().all(|found| found >= accepted)
    })?;
    Ok(watch.table)
}

fn draw(table: &Table, common: &Common) -> anyhow::Result<()> {
    let rounds = table.values("round");
    let of_run = |round: f64| table.rows().filter(move |row| row.number("round") == Some(round));
    let last_s = table.values("seconds").pop().unwrap_or_default().ceil() as u32;
    let line = |name: &str, columns: &[&str], colour: usize, is_dashed: bool| {
        // For each run, use the last observation up to that time.
        let at = |seconds: f64| {
            let mails = |round: &f64| {
                let row = of_run(*round).take_while(|row| row.number("seconds") <= Some(seconds)).last()?;
                columns.iter().map(|column| row.number(column)).sum::<Option<f64>>()
            };
            Some((seconds, Spread::of(rounds.iter().filter_map(mails))?))
        };
        let all = Series::of_spreads(name, (0..=last_s).map(f64::from).filter_map(at).collect());
        let ranges = all.ranges.iter().copied().step_by(BARS_S).collect();
        Series { ranges, colour: Some(colour), is_dashed, ..all }
    };
    let series = vec![
        line("accepted from the first side's clients", &["accepted_first"], 0, false),
        line("all mail that the first side finds", &["found_first"], 0, true),
        line("accepted from the second side's", &["accepted_second"], 1, false),
        line("all mail that the second side finds", &["found_second"], 1, true),
        line("accepted from both sides", &["accepted_first", "accepted_second"], 2, false),
    ];
    let begins = |phase: &str| {
        let in_run = |round: &f64| of_run(*round).find(|row| row.text("phase") == phase)?.number("seconds");
        Some(Spread::of(rounds.iter().filter_map(in_run))?.median)
    };
    let points = || series.iter().flat_map(|one| &one.points);
    let x = Axis {
        label: "seconds".to_owned(),
        from: 0.0,
        to: points().map(|point| point.0).fold(1.0, f64::max),
        is_logarithmic: false,
    };
    let y = Axis::over("messages", points().map(|point| point.1), false);
    let title = "A mail cluster is partitioned and healed".to_owned();
    let marks = ["cut", "mended"].into_iter().filter_map(begins).collect();
    let note = format!("{}; vertical lines: partition and healing", table.runs());
    Chart { title, x, y, series, marks, note }.save(&common.plot("split"))
}
