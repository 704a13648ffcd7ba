//! How long it takes to merge two servers, against the mail that one of them got alone (P38, the paper's figure 10).
//!
//! Writes `merge.csv`, and draws it.

use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, Part, Series, Spread, Table, Visitor, count, send, wait_for_banner,
};

/// Cuts a mail server's cluster in two, has one side accept mail, mends it, and measures the merge.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// MiB of mail that the first side accepts alone.
    #[arg(long, value_delimiter = ',', default_value = "1,10,20,50,100,200")]
    sizes: Vec<u64>,
    /// KiB of each mail.
    #[arg(long, default_value_t = 100)]
    mail_kib: u64,
}

const NODES: u8 = 4;
/// The service begins at the first node.
const SIDES: [&[u8]; 2] = [&[0, 1], &[2, 3]];
/// Whose ports the clients of the first side use.
const CLIENTS: usize = 1;
const INTERVAL: Duration = Duration::from_secs(2);
/// How long anything may take: a boot, a take-over, a merge.
const PATIENCE: Duration = Duration::from_secs(1_800);
const PACE: Duration = Duration::from_millis(50);

const PHASES: [(&str, &str); 4] = [
    ("transfer_s", "transfer"),
    ("export_s", "+ export"),
    ("import_s", "+ import"),
    ("snapshot_s", "+ snapshot: the whole merge"),
];

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let rounds = 1..=options.common.rounds;
    let part = |(round, mib): (u32, u64)| Part {
        name: format!("{mib}-mib-{round}"),
        estimate: Duration::from_secs(180 + 4 * mib),
        what: (round, mib),
    };
    let parts: Vec<_> =
        rounds.flat_map(|round| options.sizes.iter().map(move |mib| (round, *mib))).map(part).collect();
    let columns = ["mib", "round", PHASES[0].0, PHASES[1].0, PHASES[2].0, PHASES[3].0, "outage_s"];
    let table = options.common.measure("merge", &columns, &parts, |(round, mib)| {
        let mut table = Table::new(&columns);
        let [transfer, export, import, snapshot, outage] =
            measure(&options, *mib)?.map(|time| format!("{:.2}", time.as_secs_f64()));
        table.row(&[mib, round, &transfer, &export, &import, &snapshot, &outage])?;
        Ok(table)
    })?;
    draw(&table, &options.common)
}

/// The times of the phases, and the longest one in which a client of the first side was not greeted.
fn measure(options: &Options, mib: u64) -> anyhow::Result<[Duration; 5]> {
    let mut cluster = options.common.merging_mail(NODES, INTERVAL)?;
    let smtp = cluster.port(CLIENTS, 25);
    cluster.at(CLIENTS, || wait_for_banner(smtp))?;
    cluster.wait_for_durability(0, PATIENCE)?;
    cluster.cut(&SIDES);
    let second = cluster.wait("a second server", PATIENCE, |cluster| cluster.server_of(2..4))?;
    let mails = (mib << 10).div_ceil(options.mail_kib);
    cluster.at(CLIENTS, || send(smtp, mails, options.mail_kib, "alone"))?;
    let visitor = cluster.at(CLIENTS, || Visitor::start(smtp));
    let seen = cluster.events(second, 0)?.last().and_then(|event| event["number"].as_u64()).unwrap_or(0);
    cluster.heal();
    let [transfer, export, import, snapshot] = follow(&cluster, second, seen, mails)?;
    Ok([transfer, export, import, snapshot, visitor.stop()?])
}

/// How long the second server is at each of the phases, until it has all mails of the first one. It may merge
/// twice: what it had heard of at once, and the last state.
fn follow(cluster: &Cluster, second: usize, seen: u64, mails: u64) -> anyhow::Result<[Duration; 4]> {
    let (mut times, mut last) = ([Duration::ZERO; 4], Instant::now());
    let deadline = last + PATIENCE;
    let (mut told, mut was_telling) = (0, false);
    loop {
        let events = cluster.events(second, seen)?;
        let count_of = |name: &str| events.iter().filter(|event| event["event"] == name).count();
        let (joined, merged) = (count_of("joined"), count_of("merged"));
        let is_telling = cluster.is_telling(second);
        told += usize::from(is_telling && !was_telling);
        was_telling = is_telling;
        let phase = match () {
            () if is_telling => 1,
            () if told > joined => 2,
            () if joined > merged => 3,
            () => 0,
        };
        times[phase] += std::mem::replace(&mut last, Instant::now()).elapsed();
        let pop3 = cluster.port(second, 110);
        if phase == 0 && merged > 0 && cluster.at(second, || count(pop3))? as u64 >= mails {
            return Ok(times);
        }
        anyhow::ensure!(Instant::now() < deadline, "the merge does not end");
        std::thread::sleep(PACE);
    }
}

fn draw(table: &Table, common: &Common) -> anyhow::Result<()> {
    let sizes = table.values("mib");
    // Each line stands on the one before: the last one is the whole merge.
    let up_to = |phases: usize| {
        let at = |mib: &f64| {
            let rows = table.rows().filter(|row| row.number("mib") == Some(*mib));
            let sums =
                rows.filter_map(|row| PHASES[..phases].iter().map(|(column, _)| row.number(column)).sum());
            Some((*mib, Spread::of(sums)?))
        };
        sizes.iter().filter_map(at).collect::<Vec<_>>()
    };
    let mut series: Vec<Series> = PHASES
        .iter()
        .enumerate()
        .map(|(number, (_, name))| Series::of_spreads(name, up_to(number + 1)))
        .collect();
    let outage = |mib: &f64| {
        let rows = table.rows().filter(|row| row.number("mib") == Some(*mib));
        Some((*mib, Spread::of(rows.filter_map(|row| row.number("outage_s")))?))
    };
    let outages = sizes.iter().filter_map(outage).collect();
    series.push(Series { is_dashed: true, ..Series::of_spreads("outage that clients see", outages) });
    let highest = series.iter().flat_map(|one| one.reach.iter().map(|(_, reach)| reach.high));
    let y = Axis::over("s since the network is whole", highest, false);
    let x = Axis::over("MiB of mail that one side got alone", sizes.iter().copied(), false);
    let title = "Merging two mail servers (the paper's figure 10)".to_owned();
    let note = table.runs();
    Chart { title, x, y, series, note, ..Chart::default() }.save_both(&common.picture("merge"))
}
