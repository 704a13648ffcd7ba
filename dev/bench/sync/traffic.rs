//! The bytes that bulk work puts on the links between the sites, and the daemons' CPU time for them.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use sustain_testkit::cluster::try_wait;
use sustain_testkit::report::{Report, Target, greatest};

use crate::Outcome;
use crate::database::TIMEOUT;
use crate::observe::{Events, Process, now_ms};
use crate::options::Options;
use crate::places::{NODES, Place, UPLINK_MEGABITS};
use crate::service::Service;
use crate::speed::{judge_headline, of_log};

const MIB: f64 = 1_048_576.0;
pub(crate) const HOME_MEGABITS: u32 = 20;
const READ_AMPLIFICATION: Target = Target::AtMost(0.15);

/// The IP bytes of a node's site, and the disk writes and CPU time of its daemon.
pub(crate) struct NodeCounters {
    pub(crate) sent_bytes: f64,
    pub(crate) received_bytes: f64,
    pub(crate) written_bytes: f64,
    pub(crate) cpu_seconds: f64,
}

pub(crate) struct Counters {
    /// The primary, and then the nodes that follow it by number.
    pub(crate) nodes: Vec<NodeCounters>,
    pub(crate) checkpoints: f64,
    pub(crate) checkpoint_bytes: f64,
}

impl Counters {
    pub(crate) fn read(service: &Service<'_>) -> Outcome<Self> {
        let primary = service.primary()?;
        let backbone = service.places.sites.backbone();
        let mut nodes = Vec::new();
        for node in (0..NODES).map(|step| (primary + step) % NODES) {
            let daemon = Process::of_node(&service.cluster, node.into())?;
            nodes.push(NodeCounters {
                sent_bytes: backbone.sent_bytes(node) as f64,
                received_bytes: backbone.received_bytes(node) as f64,
                written_bytes: daemon.written_bytes()?,
                cpu_seconds: daemon.cpu_seconds()?,
            });
        }
        let status = service.status()?;
        Ok(Self {
            nodes,
            checkpoints: of_log(&status, "checkpoints"),
            checkpoint_bytes: of_log(&status, "checkpoint_bytes"),
        })
    }

    pub(crate) fn since(mut self, before: &Self) -> Self {
        for (node, before) in self.nodes.iter_mut().zip(&before.nodes) {
            node.sent_bytes -= before.sent_bytes;
            node.received_bytes -= before.received_bytes;
            node.written_bytes -= before.written_bytes;
            node.cpu_seconds -= before.cpu_seconds;
        }
        self.checkpoints -= before.checkpoints;
        self.checkpoint_bytes -= before.checkpoint_bytes;
        self
    }

    /// The greatest value of a counter among the standbys.
    pub(crate) fn standby(&self, counter: fn(&NodeCounters) -> f64) -> f64 {
        greatest(&Vec::from_iter(self.nodes[1..].iter().map(counter)))
    }

    fn report_cpu(&self, unit: &str, factor: f64, report: &mut Report) {
        report.figure(&format!("primary_cpu_{unit}"), self.nodes[0].cpu_seconds * factor);
        report.figure(&format!("standby_cpu_{unit}"), self.standby(|node| node.cpu_seconds) * factor);
    }

    pub(crate) fn report_cpu_per_checkpoint(&self, report: &mut Report) {
        self.report_cpu("ms_per_checkpoint", 1e3 / self.checkpoints, report);
    }

    /// Reports the costs for each byte of some work, and returns the bytes that a replica has received for it.
    fn report_per_byte(&self, bytes: f64, report: &mut Report) -> f64 {
        report.figure("checkpoints", self.checkpoints);
        report.figure("checkpoint_bytes_per_byte", self.checkpoint_bytes / bytes);
        report.figure("uplink_bytes_per_byte", self.nodes[0].sent_bytes / bytes);
        report.figure("standby_written_bytes_per_byte", self.standby(|node| node.written_bytes) / bytes);
        self.report_cpu("ns_per_byte", 1e9 / bytes, report);
        self.standby(|node| node.received_bytes) / bytes
    }
}

impl Service<'_> {
    /// Waits until all replicas have a snapshot of the guest's present state.
    pub(crate) fn save(&self) -> Outcome<()> {
        let running_seq = || self.status().ok()?["running_seq"].as_u64();
        // The next snapshot may have begun already.
        for _ in 0..2 {
            let before = running_seq();
            self.settle()?;
            try_wait(TIMEOUT, "a snapshot", || (running_seq() > before).then_some(()))?;
        }
        self.settle()
    }

    /// Waits until the replicas have a new base that includes the guest's present state.
    pub(crate) fn rebase(&self) -> Outcome<()> {
        let begun_ms = now_ms();
        let primary = self.primary()?.into();
        self.set(&["--rebase-after", "2"])?;
        try_wait(TIMEOUT, "a rebase", || {
            self.settle().ok()?;
            std::thread::sleep(Duration::from_secs(2));
            Events::since(&self.cluster, primary, begun_ms).ok()?.of("rebased").next().map(drop)
        })?;
        self.set(&["--rebase-after", "200"])?;
        self.settle()
    }
}

/// Writes and syncs a file of random data, and returns the rate in Mbit/s.
fn write_noise(service: &Service<'_>, name: &str, mib: u32) -> Outcome<f64> {
    let started = Instant::now();
    service.shell(&format!(
        "umask 22; dd if=/dev/urandom of=/var/www/html/{name} bs=1M count={mib} iflag=fullblock conv=fsync"
    ))?;
    Ok(f64::from(mib) * MIB * 8e-6 / started.elapsed().as_secs_f64())
}

/// Runs work on uplinks of this rate. Returns its costs until the replicas have a snapshot of its result.
fn cost_of(service: &Service<'_>, megabits: u32, work: impl FnOnce() -> Outcome<()>) -> Outcome<Counters> {
    service.places.limit_uploads(megabits);
    // The guest agent needs many seconds for its first command after a restore.
    service.shell("true")?;
    service.save()?;
    let before = Counters::read(service)?;
    work()?;
    service.save()?;
    service.places.limit_uploads(UPLINK_MEGABITS);
    Ok(Counters::read(service)?.since(&before))
}

pub(crate) fn write(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let mib = options.pick(128, 48);
    let bytes = f64::from(mib) * MIB;
    service.synchronous(Place::Sites)?;
    let cost = cost_of(service, HOME_MEGABITS, || {
        report.figure("megabits_per_second", write_noise(service, "written", mib)?);
        Ok(())
    })?;
    let amplification = cost.report_per_byte(bytes, report);
    judge_headline(report, "write_amplification", amplification, Target::AtMost(1.25));
    let copies = cost.nodes[0].sent_bytes / cost.standby(|node| node.received_bytes);
    judge_headline(report, "uplink_copies", copies, Target::AtMost(1.1));
    let before = Counters::read(service)?;
    service.rebase()?;
    let rebase = Counters::read(service)?.since(&before);
    report.figure("rebase_bytes_per_byte", rebase.standby(|node| node.received_bytes) / bytes);
    Ok(())
}

/// Measures a bulk write of an asynchronous service, which only its snapshots carry.
pub(crate) fn async_write(_: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let mib = 48;
    service.synchronous(Place::Sites)?;
    service.asynchronous()?;
    let cost = cost_of(service, HOME_MEGABITS, || write_noise(service, "async", mib).map(drop))?;
    let amplification = cost.standby(|node| node.received_bytes) / (f64::from(mib) * MIB);
    report.judge("amplification", amplification, Target::AtMost(1.25));
    service.synchronous(Place::Sites)
}

/// Reads the large files of the guest's system, which the replicas have.
pub(crate) fn read(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.synchronous(Place::Sites)?;
    let files = options.pick("/usr/bin/docker /usr/bin/containerd /usr/sbin/dockerd", "/usr/bin/docker");
    let sizes = service.shell(&format!("echo 1 > /proc/sys/vm/drop_caches; stat -c %s {files}"))?;
    let bytes = sizes.lines().map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    report.figure("megabytes", bytes / 1e6);
    let cost = cost_of(service, HOME_MEGABITS, || {
        let started = Instant::now();
        service.shell(&format!("cat {files} > /dev/null"))?;
        report.figure("megabits_per_second", bytes * 8e-6 / started.elapsed().as_secs_f64());
        Ok(())
    })?;
    let amplification = cost.report_per_byte(bytes, report);
    judge_headline(report, "read_amplification", amplification, READ_AMPLIFICATION);
    Ok(())
}

/// A client in a standby's site downloads random data, which shares the primary's uplink with the log.
pub(crate) fn download(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let mib = 16;
    let bytes = u64::from(mib) << 20;
    service.synchronous(Place::Sites)?;
    service.places.limit_uploads(HOME_MEGABITS);
    write_noise(service, "noise", mib)?;
    service.shell("dd if=/var/www/html/noise iflag=nocache count=0")?;
    let web = service.web(service.primary()?);
    let client = service.host((service.primary()? + 1) % NODES);
    let mut megabits = Vec::new();
    let cost = cost_of(service, UPLINK_MEGABITS, || {
        for _ in 0..options.pick(3, 1) {
            let started = Instant::now();
            let mut stream = client.run(move || TcpStream::connect(web))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(b"GET /noise HTTP/1.0\r\n\r\n")?;
            let received = io::copy(&mut stream.take(bytes), &mut io::sink())?;
            if received < bytes {
                return Err(format!("the download ended after {received} bytes").into());
            }
            megabits.push(bytes as f64 * 8e-6 / started.elapsed().as_secs_f64());
        }
        Ok(())
    })?;
    let total = bytes as f64 * megabits.len() as f64;
    cost.report_per_byte(total, report);
    // The site of the first standby has also received the file itself.
    report.judge("amplification", cost.nodes[2].received_bytes / total, READ_AMPLIFICATION);
    let rate = report.rates("megabits_per_second", &megabits);
    judge_headline(report, "download_ratio", rate / f64::from(UPLINK_MEGABITS), Target::AtLeast(0.7));
    Ok(())
}

/// Compares a bulk write over a long and fast link with one on loopback, which only the CPU and the disk limit.
pub(crate) fn far(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let mib = options.pick(64, 32);
    service.places.limit_uploads(1_000);
    for (name, place) in [("far", Place::Sites), ("loopback", Place::Loopback)] {
        service.synchronous(place)?;
        service.save()?;
        report.figure(&format!("{name}_megabits_per_second"), write_noise(service, name, mib)?);
    }
    service.places.limit_uploads(UPLINK_MEGABITS);
    Ok(())
}
