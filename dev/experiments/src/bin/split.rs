//! A mail server's cluster is cut in two, and mended (P39, the paper's figures 2 to 4): what clients on both sides had
//! accepted, and what they find in the mailboxes, before, during and after.
//!
//! Writes `split.csv`, and draws it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Common, Load, Part, Relay, Series, Spread, Table, count, wait_for_banner,
};

/// Cuts a mail server's cluster in two, mends it, and draws what becomes of the mail.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// Mails a minute from the clients on each side.
    #[arg(long, default_value_t = 60)]
    load: u32,
    /// Seconds before the cut, and as many with it.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

const NODES: u8 = 4;
/// The nodes of each side, and the one that its clients use. The service begins at the first node.
const SIDES: [(&[u8], usize); 2] = [(&[0, 1], 1), (&[2, 3], 3)];
const INTERVAL: Duration = Duration::from_secs(2);
/// How long anything may take: a boot, a take-over, a merge.
const PATIENCE: Duration = Duration::from_secs(900);
/// How long mail may take to its mailbox after the last one was sent.
const SETTLING: Duration = Duration::from_secs(180);
/// Between two looks into the mailboxes.
const PACE: Duration = Duration::from_secs(1);
/// Seconds between two bars that show how far the runs differ.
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

/// Looks again and again how much mail clients of a port find. Of a side without a server the last number stays.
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
                std::thread::sleep(PACE);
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

/// What is seen on both sides, line by line.
struct Watch {
    table: Table,
    round: u32,
    began: Instant,
    relays: Vec<Relay>,
    readers: Vec<Reader>,
}

impl Watch {
    /// Looks once a second, until it is over, and then once more.
    fn until(&mut self, phase: &str, mut is_over: impl FnMut(&Self) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let is_over = is_over(self);
            let seconds = format!("{:.1}", self.began.elapsed().as_secs_f64());
            let (accepted, found) = (self.accepted(), self.found());
            let (round, table) = (self.round, &mut self.table);
            table.row(&[&round, &seconds, &phase, &accepted[0], &accepted[1], &found[0], &found[1]])?;
            if is_over {
                return Ok(());
            }
            anyhow::ensure!(Instant::now() < deadline, "{phase} does not end");
            std::thread::sleep(PACE);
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
        // Their threads stay where they began.
        relays.push(cluster.at(node, || wait_for_banner(smtp).and_then(|()| Relay::start(smtp)))?);
        readers.push(cluster.at(node, || Reader::start(cluster.port(node, 110))));
    }
    // The other side has nothing to go on from before.
    cluster.wait_for_durability(0, PATIENCE)?;
    for (side, (_, node)) in SIDES.iter().enumerate() {
        let scratch = options.common.scratch.join(format!("side-{side}"));
        std::fs::create_dir_all(&scratch)?;
        let postal = cluster.command(*node, "postal".as_ref());
        loads.push(Load::start(postal, relays[side].address, options.load, &scratch)?);
    }
    let began = Instant::now();
    let mut watch = Watch { table: Table::new(&COLUMNS), round, began, relays, readers };
    let phase = Duration::from_secs(options.seconds);
    watch.until("whole", |_| began.elapsed() >= phase)?;
    cluster.cut(&SIDES.map(|(nodes, _)| nodes));
    let (cut, mut is_served) = (Instant::now(), None);
    // As long again, once both sides have a server.
    watch.until("cut", |watch| {
        // Some that were accepted in the very moment were on their way already.
        let since = cut + PACE;
        let has_first = watch.relays[1].accepted.between(since, Instant::now().max(since)) > 0;
        is_served = is_served.or(has_first.then(Instant::now));
        is_served.is_some_and(|since| since.elapsed() >= phase)
    })?;
    cluster.heal();
    let healed = Instant::now();
    watch.until("mended", |_| healed.elapsed() >= phase)?;
    drop(loads);
    let quiet = Instant::now();
    watch.until("quiet", |watch| {
        let accepted = watch.accepted().iter().sum();
        // What is missing then is a result, too.
        quiet.elapsed() > SETTLING || watch.found().into_iter().all(|found| found >= accepted)
    })?;
    Ok(watch.table)
}

fn draw(table: &Table, common: &Common) -> anyhow::Result<()> {
    let rounds = table.values("round");
    let of_run = |round: f64| table.rows().filter(move |row| row.number("round") == Some(round));
    let last_s = table.values("seconds").pop().unwrap_or_default().ceil() as u32;
    let line = |name: &str, columns: &[&str], colour: usize, is_dashed: bool| {
        // What was seen last by then, in each run.
        let at = |seconds: f64| {
            let mails = |round: &f64| {
                let row = of_run(*round).take_while(|row| row.number("seconds") <= Some(seconds)).last()?;
                columns.iter().map(|column| row.number(column)).sum::<Option<f64>>()
            };
            Some((seconds, Spread::of(rounds.iter().filter_map(mails))?))
        };
        let all = Series::of_spreads(name, (0..=last_s).map(f64::from).filter_map(at).collect());
        let reach = all.reach.iter().copied().step_by(BARS_S).collect();
        Series { reach, colour: Some(colour), is_dashed, ..all }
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
    let y = Axis::over("mails", points().map(|point| point.1), false);
    let title = "A mail server's cluster is cut in two, and mended".to_owned();
    let marks = ["cut", "mended"].into_iter().filter_map(begins).collect();
    let note = format!("{}; dashed upright: the cut, and its mending", table.runs());
    Chart { title, x, y, series, marks, note }.save_both(&common.picture("split"))
}
