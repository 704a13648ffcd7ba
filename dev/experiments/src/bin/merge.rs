//! Merge time as a function of the mail that one primary accepted during a partition (the paper's figure 10).
//!
//! Writes and plots `merge.csv`.

use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, OutageMonitor, Part, Series, Spread, Table, count, send, wait_for_banner,
};

/// Partitions a mail cluster, sends mail to one side, heals the network, and measures the merge.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// MiB of mail that the second side accepts during the partition.
    #[arg(long, value_delimiter = ',', default_value = "1,10,20,50,100,200")]
    sizes: Vec<u64>,
    /// KiB per message.
    #[arg(long, default_value_t = 100)]
    mail_kib: u64,
}

const NODES: u8 = 4;
/// The service starts on the first node. Both sides have clients and are of equal size, so its branch continues.
const FIRST: usize = 0;
const SIDES: [&[u8]; 2] = [&[0, 1], &[2, 3]];
/// The node that the first side's clients use.
const CLIENTS: usize = 1;
const INTERVAL: Duration = Duration::from_secs(2);
/// The time allowed for a boot, a takeover or a merge.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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

/// The duration of each phase, and the longest time in which a client on the first side got no greeting.
fn measure(options: &Options, mib: u64) -> anyhow::Result<[Duration; 5]> {
    let mut cluster = options.common.merging_mail(NODES, INTERVAL)?;
    let smtp = cluster.port(CLIENTS, 25);
    cluster.on(CLIENTS, || wait_for_banner(smtp))?;
    cluster.try_wait_for_durability(FIRST, TIMEOUT)?;
    cluster.network_mut().partition(&SIDES);
    let second = cluster.wait_for("a second primary", TIMEOUT, |cluster| cluster.find_primary(2..4))?;
    let mails = (mib << 10).div_ceil(options.mail_kib);
    let other = cluster.port(second, 25);
    cluster
        .on(second, || wait_for_banner(other).and_then(|()| send(other, mails, options.mail_kib, "alone")))?;
    let monitor = cluster.on(CLIENTS, || OutageMonitor::start(smtp));
    cluster.on(CLIENTS, || wait_for_banner(smtp))?;
    let seen = cluster.events(FIRST, 0)?.last().and_then(|event| event["number"].as_u64()).unwrap_or(0);
    cluster.network_mut().heal();
    let [transfer, export, import, snapshot] = follow(&cluster, seen, mails)?;
    Ok([transfer, export, import, snapshot, monitor.stop()?])
}

/// The time that the first primary spends in each phase until it has all messages of the second. It may merge twice:
/// the snapshot that it learned of first, and then the final one.
fn follow(cluster: &Cluster, seen: u64, mails: u64) -> anyhow::Result<[Duration; 4]> {
    let (mut times, mut last) = ([Duration::ZERO; 4], Instant::now());
    let deadline = last + TIMEOUT;
    let (mut exports, mut was_exporting) = (0, false);
    loop {
        let events = cluster.events(FIRST, seen)?;
        let count_of = |name: &str| events.iter().filter(|event| event["event"] == name).count();
        let (joined, merged) = (count_of("joined"), count_of("merged"));
        let is_exporting = cluster.is_exporting(FIRST);
        exports += usize::from(is_exporting && !was_exporting);
        was_exporting = is_exporting;
        let phase = match () {
            () if is_exporting => 1,
            () if exports > joined => 2,
            () if joined > merged => 3,
            () => 0,
        };
        times[phase] += std::mem::replace(&mut last, Instant::now()).elapsed();
        let pop3 = cluster.port(FIRST, 110);
        if phase == 0 && merged > 0 && cluster.on(FIRST, || count(pop3))? as u64 >= mails {
            return Ok(times);
        }
        let has_yielded = events.iter().any(|event| event["event"] == "role" && event["to"] == "merging");
        anyhow::ensure!(!has_yielded, "the branch with the mail continues, so none of it is merged");
        anyhow::ensure!(Instant::now() < deadline, "the merge did not finish");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn draw(table: &Table, common: &Common) -> anyhow::Result<()> {
    let sizes = table.values("mib");
    // The lines are cumulative, so the last is the whole merge.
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
    let highest = series.iter().flat_map(|one| one.ranges.iter().map(|(_, ranges)| ranges.high));
    let y = Axis::over("s since the network healed", highest, false);
    let x = Axis::over("MiB of mail that only one side accepted", sizes.iter().copied(), false);
    let title = "Merging two mail servers (the paper's figure 10)".to_owned();
    let note = table.runs();
    Chart { title, x, y, series, note, ..Chart::default() }.save(&common.plot("merge"))
}
