//! Measures the path of client connections on the database guest, beside plain QEMU's user networking.
//! `make bench-network` runs it, and `dev/bench/README.md` describes the method.
//!
//! The last line of output is a JSON object with all figures.

#[expect(dead_code, reason = "shared with bench-sync")]
#[path = "../sync/database.rs"]
mod database;
mod guest;
mod loads;
#[expect(dead_code, reason = "shared with bench-sync")]
#[path = "../sync/options.rs"]
mod options;
#[expect(dead_code, reason = "shared with bench-sync")]
#[path = "../sync/places.rs"]
mod places;
#[expect(dead_code, reason = "shared with bench-sync")]
#[path = "../sync/service.rs"]
mod service;

use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use sustain_testkit::report::{Report, Target, percentile};

use guest::{PLAIN_ADDRESS, Plain};
use loads::{Client, RATES, Round};
use options::Options;
use places::{NODES, Place, Places};
use service::Service;

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

const USAGE: &str = "usage: bench-network --snapctl FILE --scratch DIR --guest-db DIR [--quick]";

/// What the sections share.
struct Bench<'a> {
    options: &'a Options,
    service: Service<'a>,
    /// The contents of the file to download.
    noise: &'a [u8],
}

fn main() -> Outcome<ExitCode> {
    let mut options = Options::parse(std::env::args().skip(1), &[]).map_err(|_| USAGE)?;
    fs::create_dir_all(&options.scratch)?;
    let (places, mut report) = (Places::new()?, Report::new(options.quick)?);
    let (directory, noise) = (tempfile::tempdir_in(&options.scratch)?, guest::noise());
    options.disk = guest::prepare_disk(&options.disk, &noise, directory.path())?;
    let mut booted = None;
    report.section("boot", |report| {
        booted = Some(Service::boot(&options, &places, report)?);
        Ok(())
    });
    if let Some(service) = booted {
        let mut bench = Bench { options: &options, service, noise: &noise };
        report.section("async", |report| {
            bench.compare(report).inspect_err(|_| bench.service.save_logs(&options, "async"))
        });
        report.section("sync", |report| {
            bench.synchronous(report).inspect_err(|_| bench.service.save_logs(&options, "sync"))
        });
    }
    Ok(report.finish())
}

impl Bench<'_> {
    /// Plain QEMU against the service without replication.
    fn compare(&self, report: &mut Report) -> Outcome<()> {
        let (service, status) = (&self.service, self.service.status()?);
        if status["warnings"].to_string().contains("no gateway") {
            return Err(format!("the service would use the fallback: {}", status["warnings"]).into());
        }
        let primary = service.primary()?;
        let vm_pid = status["vm_pid"].as_u64().ok_or("the service has no VM")?;
        let plain = Plain::boot(self.options, service.host(primary), vm_pid)?;
        report.note("machine", &plain.machine.join(" "));
        let [plain, primary, standby] =
            self.rounds([PLAIN_ADDRESS, service.web(primary), service.web((primary + 1) % NODES)])?;
        let baseline = record(report, "plain", &plain);
        for (path, rounds) in [("primary", primary), ("standby", standby)] {
            let medians = record(report, path, &rounds);
            for (index, (rate, _)) in RATES.iter().enumerate() {
                let (name, ratio) = (format!("{path}_{rate}_ratio"), medians[index] / baseline[index]);
                report.judge(&name, ratio, Target::AtLeast(1.0));
                report.headline(&name, ratio);
            }
        }
        Ok(())
    }

    fn synchronous(&mut self, report: &mut Report) -> Outcome<()> {
        self.service.synchronous(Place::Loopback)?;
        let [rounds] = self.rounds([self.service.web(self.service.primary()?)])?;
        record(report, "primary", &rounds);
        Ok(())
    }

    /// Alternates between the servers, so that a drift in the host's speed affects all of them.
    fn rounds<const N: usize>(&self, servers: [SocketAddr; N]) -> Outcome<[Vec<Round>; N]> {
        let round = |server, window_ms| {
            let client = Client { server, noise: self.noise, window: Duration::from_millis(window_ms) };
            self.service.host(0).run(move || client.round()).map_err(|error| format!("{server}: {error}"))
        };
        // The emulator translates the guest's code, and the guest caches the file.
        servers.into_iter().try_for_each(|server| round(server, 500).map(drop))?;
        let mut all = servers.map(|_| Vec::new());
        for _ in 0..self.options.pick(5, 1) {
            for (server, rounds) in servers.into_iter().zip(&mut all) {
                rounds.push(round(server, self.options.pick(2_000, 500))?);
            }
        }
        Ok(all)
    }
}

/// Records the figures of one path, and returns the medians of its [`RATES`].
fn record(report: &mut Report, path: &str, rounds: &[Round]) -> Vec<f64> {
    let latencies = Vec::from_iter(rounds.iter().flat_map(|round| round.latencies_ms.iter().copied()));
    report.samples(&format!("{path}_request_ms"), &latencies);
    report.figure(&format!("{path}_request_ms_p99"), percentile(&latencies, 99));
    let median = |(index, (rate, unit)): (usize, (&str, &str))| {
        let values = Vec::from_iter(rounds.iter().map(|round| round.rates[index]));
        report.rates(&format!("{path}_{rate}_{unit}"), &values)
    };
    RATES.into_iter().enumerate().map(median).collect()
}
