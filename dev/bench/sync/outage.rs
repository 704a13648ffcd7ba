//! The outage that a client sees when the primary is killed or the service is moved.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::Value;
use sustain_testkit::cluster::try_wait;
use sustain_testkit::http;
use sustain_testkit::report::{Report, Target, greatest};

use crate::Outcome;
use crate::database::TIMEOUT;
use crate::options::Options;
use crate::places::{NODES, Place};
use crate::service::{Mode, NAME, Service};

const OUTAGE_MS_MAX: f64 = 400.0;
const REQUEST_PAUSE: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the client runs before a fault.
const LEAD: Duration = Duration::from_secs(2);

/// Fills a tmpfs with this many MiB of data that neither compresses nor repeats. `/dev/urandom` is too slow under
/// emulation, so one random MiB is masked differently each time.
fn fill_script(mib: u32) -> String {
    format!(
        r#"mount -t tmpfs -o size=3g fill /mnt; head -c 1M /dev/urandom |
           perl -0777 -ne 'for $n (1..{mib}) {{ print $_ ^ (pack("Q", rand(2**48) * 65521) x 131072) }}' > /mnt/fill"#
    )
}

pub(crate) fn small(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let move_ms = measure(service, options.pick(3, 1), report)?;
    report.headline("move_ms", move_ms);
    Ok(())
}

pub(crate) fn large(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    service.set(&["--memory", "4G"])?;
    service.database()?.initialize()?;
    let mib = options.pick(2_048, 128);
    report.note("input", &format!("4 GiB of memory, with {mib} MiB of incompressible data"));
    try_wait(TIMEOUT, "the guest agent", || service.shell("true").ok())?;
    service.shell(&fill_script(mib))?;
    let move_ms = measure(service, options.pick(2, 1), report)?;
    report.headline("move_4_gib_ms", move_ms);
    Ok(())
}

/// Kills the primary in disk mode, and divides the outage into detection, takeover and the guest's boot.
pub(crate) fn in_disk_mode(_: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.logged(Mode::Disk, Place::Sites)?;
    service.save()?;
    let primary = service.primary()?;
    let (gap_ms, killed_ms) = watch(service, (primary + 2) % NODES, |service| {
        let killed_ms = UNIX_EPOCH.elapsed()?.as_millis() as f64;
        service.cluster.kill(primary.into());
        Ok(killed_ms)
    })?;
    let elected_ms = role_began_ms(service, "gathering", killed_ms)?;
    let takeover_ms = role_began_ms(service, "server", killed_ms)? - elected_ms;
    report.figure("outage_ms", gap_ms);
    report.figure("detection_ms", elected_ms - killed_ms);
    report.judge("takeover_ms", takeover_ms, Target::AtMost(1_000.0));
    Ok(service.spawn(primary)?)
}

/// Returns the median outage of a move.
fn measure(service: &mut Service<'_>, rounds: usize, report: &mut Report) -> Outcome<f64> {
    let [mut kills, mut detections, mut resumptions, mut moves, mut commands] = [const { Vec::new() }; 5];
    for _ in 0..rounds {
        service.synchronous(Place::Loopback)?;
        let [primary, first, second] = roles(service)?;
        let (gap_ms, command_ms) = watch(service, second, |service| {
            let started = Instant::now();
            service.cluster.try_at(primary.into(), &["move", NAME, &format!("node-{}", first + 1)])?;
            Ok(started.elapsed().as_secs_f64() * 1e3)
        })?;
        moves.push(gap_ms);
        commands.push(command_ms);

        service.settle()?;
        let [primary, _, second] = roles(service)?;
        let (gap_ms, killed_ms) = watch(service, second, |service| {
            let killed_ms = UNIX_EPOCH.elapsed()?.as_millis() as f64;
            service.cluster.kill(primary.into());
            Ok(killed_ms)
        })?;
        let detection_ms = role_began_ms(service, "gathering", killed_ms)? - killed_ms;
        kills.push(gap_ms);
        detections.push(detection_ms);
        resumptions.push(gap_ms - detection_ms);
        service.spawn(primary)?;
    }
    report.samples("kill_outage_ms", &kills);
    report.samples("detection_ms", &detections);
    let resumption_ms = report.samples("after_detection_ms", &resumptions);
    report.judge("after_detection_ms_median", resumption_ms, Target::AtMost(OUTAGE_MS_MAX));
    report.samples("move_command_ms", &commands);
    let move_ms = report.samples("move_outage_ms", &moves);
    report.judge("move_outage_ms_median", move_ms, Target::AtMost(OUTAGE_MS_MAX));
    Ok(move_ms)
}

/// Waits for a hot standby, as a cluster in its steady state has. Returns the primary, and the standbys by priority.
fn roles(service: &Service<'_>) -> Outcome<[u8; 3]> {
    service.await_hot_standby()?;
    let primary = service.primary()?;
    let standbys: Vec<u8> = (0..NODES).filter(|node| *node != primary).collect();
    Ok([primary, standbys[0], standbys[1]])
}

/// Causes a fault while a client requests pages through a node. Returns the longest gap between two responses from
/// the fault on, and the fault's result.
fn watch<T>(
    service: &mut Service<'_>,
    entry: u8,
    fault: impl FnOnce(&mut Service<'_>) -> Outcome<T>,
) -> Outcome<(f64, T)> {
    let (host, web, is_over) = (service.host(entry), service.web(entry), AtomicBool::new(false));
    let client = || {
        let (started, mut answers, mut after) = (Instant::now(), Vec::new(), 0);
        // The first response after the fault may come from the old primary.
        while after < 5 && started.elapsed() < TIMEOUT {
            if http::get(web, "/", REQUEST_TIMEOUT).and_then(http::Response::text).is_ok() {
                answers.push(Instant::now());
                after += usize::from(is_over.load(Ordering::Relaxed));
            }
            sleep(REQUEST_PAUSE);
        }
        (after == 5).then_some(answers)
    };
    std::thread::scope(|scope| {
        let client = scope.spawn(|| host.run(client));
        sleep(LEAD);
        let (begun, result) = (Instant::now(), fault(service));
        is_over.store(true, Ordering::Relaxed);
        let answers = client.join().ok().flatten().ok_or("the service did not return")?;
        if answers[0] > begun {
            return Err("the service did not answer before the fault".into());
        }
        let gaps = answers.windows(2).filter(|pair| pair[1] > begun);
        Ok((greatest(&Vec::from_iter(gaps.map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1e3))), result?))
    })
}

/// The wall-clock time at which the present primary took a role.
fn role_began_ms(service: &Service<'_>, role: &str, since_ms: f64) -> Outcome<f64> {
    let (primary, mut after) = (service.primary()?, 0);
    loop {
        let events = service.cluster.admin(primary.into(), &format!("/v1/events?after={after}&wait_ms=0"))?;
        let events = events.as_array().ok_or("the events are not a list")?;
        let is_takeover = |event: &&Value| event["event"] == "role" && event["to"] == role;
        let mut times = events.iter().filter(is_takeover).filter_map(|event| event["time_ms"].as_f64());
        if let Some(time_ms) = times.find(|time_ms| *time_ms >= since_ms) {
            return Ok(time_ms);
        }
        after = events.last().and_then(|event| event["number"].as_u64()).ok_or("no takeover was recorded")?;
    }
}
