//! How much of a home's uplink `snapctl cp` uses. The import of a volume takes the same path.

use std::fs::File;
use std::io::{self, Read};
use std::time::Instant;

use sustain_testkit::process::{output, run_of};
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::options::Options;
use crate::places::{NODES, Place, UPLINK_MEGABITS};
use crate::service::{Mode, NAME, Service};
use crate::traffic::{Counters, HOME_MEGABITS};

/// Copies random data into the guest from the primary's site and from a standby's, in both modes that wait for it.
pub(crate) fn measure(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.synchronous(Place::Sites)?;
    service.places.limit_uploads(HOME_MEGABITS);
    let file = options.scratch.join("noise");
    for (mode, mode_name) in [(Mode::Sync, "sync"), (Mode::Disk, "disk")] {
        service.logged(mode, Place::Sites)?;
        for (step, site) in [(0, "primary"), (1, "standby")] {
            let mut noise = File::open("/dev/urandom")?.take(options.pick(100, 16) << 20);
            let bytes = io::copy(&mut noise, &mut File::create(&file)?)?;
            service.save()?;
            let mut copy = run_of(&service.cluster.programs[0]);
            copy.arg("--config").arg(service.cluster.config(((service.primary()? + step) % NODES).into()));
            copy.args(["cp", "--force"]).arg(&file).arg(format!("{NAME}:/var/tmp/noise"));
            let before = Counters::read(service)?;
            let started = Instant::now();
            output(&mut copy)?;
            let link_bytes = started.elapsed().as_secs_f64() * f64::from(HOME_MEGABITS) * 1e6 / 8.0;
            let sent = Counters::read(service)?.since(&before);
            let busiest_bytes = sent.nodes.iter().map(|node| node.sent_bytes).fold(0.0, f64::max);
            report.figure(&format!("{mode_name}_{site}_link_share"), busiest_bytes / link_bytes);
            report.judge(
                &format!("{mode_name}_{site}_data_share"),
                bytes as f64 / link_bytes,
                Target::AtLeast(0.8),
            );
        }
    }
    service.places.limit_uploads(UPLINK_MEGABITS);
    Ok(())
}
