//! What synchronous mode costs programs that change much memory and store nothing, on a link that is no limit.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sustain_testkit::cluster::try_wait;
use sustain_testkit::http;
use sustain_testkit::report::{Report, Target, greatest};

use crate::Outcome;
use crate::database::TIMEOUT;
use crate::options::Options;
use crate::places::Place;
use crate::service::{REDIS_PORT, Service};
use crate::speed::of_log;

/// Builds and drops hash tables of about 25 MB.
const HASH_TABLES: &str = r#"perl -e 'for (1..4) { my %table; $table{"key$_"} = $_ for 1..150000 }'"#;

/// Each request parses a document, and replaces entries of a cache of about 20 MB, so both generations are collected.
const SERVER: &str = r#"
const item = (n) => ({ n, name: "item " + n, tags: [n, n + 1, "t" + n] });
const cache = Array.from({ length: 100000 }, (_, n) => item(n));
require("http").createServer((_, response) => {
  const items = JSON.parse(JSON.stringify(Array.from({ length: 1000 }, (_, n) => item(n))));
  for (const kept of items.slice(0, 100)) cache[Math.floor(Math.random() * cache.length)] = kept;
  response.end("done");
}).listen(process.argv[1], "0.0.0.0");
"#;
const SERVER_CLIENTS: usize = 8;
const WINDOW: Duration = Duration::from_secs(12);

/// The time between two requests of the light client.
const LIGHT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) fn hash_tables(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    compare(options, service, report, |service| {
        let started = Instant::now();
        service.shell(HASH_TABLES)?;
        Ok(started.elapsed().as_secs_f64())
    })
}

pub(crate) fn garbage(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    service.shell(&format!("systemd-run --unit garbage node -e '{SERVER}' {REDIS_PORT}"))?;
    // This also lets Node.js compile the handler.
    try_wait(TIMEOUT, "Node.js", || seconds_per_hundred(service).ok())?;
    compare(options, service, report, seconds_per_hundred)?;
    service.shell("systemctl stop garbage")?;
    Ok(())
}

/// Keeps the server busy, and returns the time that it needs for 100 requests.
fn seconds_per_hundred(service: &Service<'_>) -> io::Result<f64> {
    let primary = service.primary()?;
    let host = service.host(primary);
    let server = (service.places.address(primary), REDIS_PORT).into();
    let started = Instant::now();
    let client = || {
        let mut count = 0.0;
        while started.elapsed() < WINDOW {
            http::get(server, "/", TIMEOUT)?.text()?;
            count += 1.0;
        }
        Ok(count)
    };
    let count: io::Result<f64> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..SERVER_CLIENTS).map(|_| scope.spawn(|| host.run(client))).collect();
        clients.into_iter().map(|it| it.join().map_err(|_| io::Error::other("a client has failed"))?).sum()
    });
    Ok(100.0 * started.elapsed().as_secs_f64() / count?)
}

/// Does some work, and returns the seconds that it has taken.
type Work = fn(&Service<'_>) -> io::Result<f64>;

/// Repeats the work beside a light client of nginx. Returns the work's seconds, and the client's waits in ms.
fn beside_a_client(options: &Options, service: &Service<'_>, work: Work) -> Outcome<(Vec<f64>, Vec<f64>)> {
    let primary = service.primary()?;
    let host = service.host(primary);
    let web = service.web(primary);
    let is_done = AtomicBool::new(false);
    let client = || -> io::Result<Vec<f64>> {
        let mut waits_ms = Vec::new();
        while !is_done.load(Ordering::SeqCst) {
            let sent = Instant::now();
            http::get(web, "/", TIMEOUT)?.text()?;
            waits_ms.push(sent.elapsed().as_secs_f64() * 1e3);
            std::thread::sleep(LIGHT_PAUSE);
        }
        Ok(waits_ms)
    };
    std::thread::scope(|scope| {
        let client = scope.spawn(|| host.run(client));
        let seconds: io::Result<Vec<f64>> = (0..options.pick(3, 1)).map(|_| work(service)).collect();
        is_done.store(true, Ordering::SeqCst);
        Ok((seconds?, client.join().map_err(|_| "the light client has failed")??))
    })
}

fn compare(options: &Options, service: &mut Service<'_>, report: &mut Report, work: Work) -> Outcome<()> {
    service.unreplicated()?;
    let (seconds, waits_ms) = beside_a_client(options, service, work)?;
    let baseline = report.samples("unreplicated_seconds", &seconds);
    report.samples("unreplicated_wait_ms", &waits_ms);
    service.synchronous(Place::Loopback)?;
    service.save()?;
    let before = service.status()?;
    let (seconds, waits_ms) = beside_a_client(options, service, work)?;
    let after = service.status()?;
    for counter in ["checkpoints", "checkpoint_bytes", "guest_held_ms"] {
        report.figure(counter, of_log(&after, counter) - of_log(&before, counter));
    }
    let ratio = baseline / report.samples("sync_seconds", &seconds);
    report.samples("sync_wait_ms", &waits_ms);
    report.judge("speed_ratio", ratio, Target::AtLeast(0.5));
    report.judge("longest_wait_ms", greatest(&waits_ms), Target::AtMost(1_000.0));
    Ok(())
}
