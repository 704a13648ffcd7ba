//! The options that adjust the probe of a created service.

use std::num::NonZeroU16;

use clap::Args;
use sustain_node::config::{Duration, ProbeConfig, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{appliance_probe, exit};

/// The default interval and timeout on the LAN, where each probe starts programs in the guest.
const LAN_TIME: Duration = Duration::from_millis(30_000);

#[derive(Debug, Args)]
pub(super) struct ProbeArgs {
    /// Guest port that --probe connects to [at creation: that of the first forward]
    #[arg(id = "probe_port", long = "probe-port", value_name = "GUEST")]
    port: Option<NonZeroU16>,

    /// Time between probes [at creation: 5s, or 30s on the LAN]
    #[arg(id = "probe_interval", long = "probe-interval", value_name = "TIME")]
    interval: Option<Duration>,

    /// Time that an answer to the probe may take [at creation: 5s, 15s for containers, or 30s on the LAN]
    #[arg(id = "probe_timeout", long = "probe-timeout", value_name = "TIME")]
    timeout: Option<Duration>,

    /// Number of probes in a row that a guest must leave unanswered to count as dead [at creation: 3]
    #[arg(id = "probe_failures", long = "probe-failures", value_name = "N")]
    failures: Option<u32>,

    /// Time from a boot to the first successful probe [at creation: 5m, or 10m for containers]
    #[arg(id = "probe_start_timeout", long = "probe-start-timeout", value_name = "TIME")]
    start_timeout: Option<Duration>,
}

/// Returns the probe that the operator has chosen. The appliance's own probe is none.
pub(super) fn chosen(spec: &ServiceSpec) -> Option<&ProbeConfig> {
    spec.service.probe.as_ref().filter(|probe| !spec.options.compose || probe.port != appliance_probe().port)
}

/// Replaces what the probe asks, and keeps its port and times. An appliance returns to its own probe without one.
pub(super) fn choose(spec: &mut ServiceSpec, probe: Option<ProbeConfig>) {
    let Some(ProbeConfig { http, banner, command, .. }) = probe else {
        spec.service.probe = spec.options.compose.then(appliance_probe);
        return;
    };
    let mut first = ProbeConfig { port: None, ..spec.service.probe.clone().unwrap_or_default() };
    if spec.options.lan_mac.is_some() {
        first.interval = LAN_TIME;
        first.timeout = LAN_TIME;
    }
    spec.service.probe =
        Some(ProbeConfig { http, banner, command, ..chosen(spec).cloned().unwrap_or(first) });
}

impl ProbeArgs {
    /// Applies the options that were given.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        let Self { port, interval, timeout, failures, start_timeout } = *self;
        let has_timing = interval.or(timeout).or(start_timeout).is_some() || failures.is_some();
        if (port.is_some() && chosen(spec).is_none()) || (has_timing && spec.service.probe.is_none()) {
            let what = format!("{} has no probe to adjust", spec.service.name);
            return Err(Failure::new(exit::USAGE, what).with_hint("add one with --probe"));
        }
        if let Some(probe) = &mut spec.service.probe {
            probe.port = port.or(probe.port);
            probe.interval = interval.unwrap_or(probe.interval);
            probe.timeout = timeout.unwrap_or(probe.timeout);
            probe.failures = failures.unwrap_or(probe.failures);
            probe.start_timeout = start_timeout.unwrap_or(probe.start_timeout);
        }
        Ok(())
    }
}
