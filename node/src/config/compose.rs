//! The settings of a service whose guest is the appliance.

use std::num::NonZeroU16;

use super::{Duration, ProbeConfig, ResolvedService, ServiceSettings};

/// The guest port on which the appliance reports its state. RFC 4727 keeps it free of real services.
pub(crate) const STATUS_PORT: NonZeroU16 = NonZeroU16::MIN.saturating_add(1_020);

/// The MAC address of every guest that has a private network.
const PRIVATE_MAC: &str = "52:54:00:12:34:56";

/// Returns the probe that asks the appliance for the results of its containers' health checks.
#[must_use]
pub fn appliance_probe() -> ProbeConfig {
    ProbeConfig {
        port: Some(STATUS_PORT),
        banner: Some("working".to_owned()),
        timeout: Duration::from_millis(15_000),
        start_timeout: Duration::from_millis(600_000),
        ..ProbeConfig::default()
    }
}

impl ResolvedService {
    /// The guest port that the probe connects to, if there is a probe.
    pub(crate) fn probe_port(&self) -> Option<NonZeroU16> {
        let probe = self.probe.as_ref()?;
        if self.compose && probe.port == Some(STATUS_PORT) {
            return Some(STATUS_PORT);
        }
        if self.lan_mac.is_some() {
            return probe.port;
        }
        Some(probe.forward(&self.forwards)?.guest_port)
    }
}

pub(super) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    if !service.options.compose {
        return Ok(());
    }
    if service.options.lan_mac.is_some_and(|mac| mac.to_string() == PRIVATE_MAC) {
        return Err(format!(
            "the appliance takes the MAC address {PRIVATE_MAC} to mean that it is not on the LAN"
        ));
    }
    if service.forwards.iter().any(|forward| forward.guest_port == STATUS_PORT) {
        return Err(format!("guest port {STATUS_PORT} is reserved for the appliance"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::drivers::machine_of;
    use crate::config::{ForwardConfig, ServiceSpec};

    #[test]
    fn the_status_port_is_probed_but_never_forwarded() {
        let service = "name = 'a'\nfirst-server = 'a'\nvm = { memory = '1GiB', disk = 'd' }";
        let mut spec = ServiceSpec::new(toml::from_str(service).unwrap());
        spec.service.probe = Some(appliance_probe());
        assert!(spec.check().unwrap_err().contains("not among"));
        spec.options.compose = true;
        spec.check().unwrap();
        assert_eq!(machine_of(&spec.resolve()).forwards[0].guest_port, 1021);
        let listen = "0.0.0.0:80".parse().unwrap();
        spec.service.forwards.push(ForwardConfig { listen, guest_port: STATUS_PORT, refusal: None });
        assert!(spec.check().unwrap_err().contains("reserved"));
    }
}
