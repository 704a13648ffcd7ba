//! The features that a service cannot have together.

use super::ServiceSettings;

/// A property of a service that excludes another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Feature {
    /// The service is in a node's configuration file, and not a created one.
    Configured,
    CommandDriver,
    Compose,
    /// The service has type 0.
    Stateless,
    /// The durability mode has a log.
    Logged,
    /// The durability mode has no log.
    Unlogged,
    DiskMode,
    /// The service is a VM without a disk.
    Diskless,
    MergeHelper,
    MinorityTakeover,
    ColdBoot,
    Lan,
    Outbound,
    TcpForwards,
    UdpForwards,
    RealAddresses,
    Hostnames,
    /// The probe only connects.
    TcpProbe,
}

impl Feature {
    fn is_in(self, service: &ServiceSettings) -> bool {
        let options = &service.options;
        match self {
            Self::Configured => !service.is_created,
            Self::CommandDriver => service.command.is_some(),
            Self::Compose => options.compose,
            Self::Stateless => !service.kind.changes(),
            Self::Logged => service.durability().has_log(),
            Self::Unlogged => !service.durability().has_log(),
            Self::DiskMode => !service.durability().saves_memory(),
            Self::Diskless => {
                service.vm.as_ref().is_some_and(|vm| vm.disk.is_none())
                    && service.hardware.disk_size.is_none()
            }
            Self::MergeHelper => service.merge.is_some(),
            Self::MinorityTakeover => options.minority_takeover == Some(true),
            Self::ColdBoot => {
                service.hardware.cold_boot == Some(true)
                    && options.durability.unwrap_or_default().saves_memory()
            }
            Self::Lan => options.lan_mac.is_some(),
            Self::Outbound => service.vm.as_ref().is_some_and(|vm| vm.outbound),
            Self::TcpForwards => !service.forwards.is_empty(),
            Self::UdpForwards => !options.udp_forwards.is_empty(),
            Self::RealAddresses => service.has_real_addresses(),
            Self::Hostnames => !options.hostnames.is_empty() || !options.shared_ports.is_empty(),
            Self::TcpProbe => service.probe.as_ref().is_some_and(|probe| {
                probe.http.is_none() && probe.banner.is_none() && probe.command.is_none()
            }),
        }
    }
}

/// Two features that exclude each other.
#[derive(Debug, Clone, Copy)]
struct Refusal {
    /// The feature that the message is about.
    wanted: Feature,
    obstacle: Feature,
    why: &'static str,
}

const fn refuse(wanted: Feature, obstacle: Feature, why: &'static str) -> Refusal {
    Refusal { wanted, obstacle, why }
}

const LAN_HAS_NO_FORWARDS: &str = "has no forwards, because clients reach all ports at its own address";

/// Every refused combination. A service with several is told the first.
const REFUSALS: &[Refusal] = {
    use Feature as F;
    &[
        refuse(F::Lan, F::CommandDriver, "must be a VM"),
        refuse(F::Lan, F::Configured, "must be made by `snapctl service create`"),
        refuse(
            F::Lan,
            F::Unlogged,
            "needs --durability sync or disk, because two primaries would compete for its address",
        ),
        refuse(F::Lan, F::Outbound, "needs no --outbound, because it uses the LAN's router"),
        refuse(F::Lan, F::TcpForwards, LAN_HAS_NO_FORWARDS),
        refuse(F::Lan, F::UdpForwards, LAN_HAS_NO_FORWARDS),
        refuse(F::Lan, F::TcpProbe, "needs a probe that expects an answer: http, banner or command"),
        refuse(
            F::RealAddresses,
            F::CommandDriver,
            "real client addresses need a VM; with the command driver, use proxy-protocol",
        ),
        refuse(F::UdpForwards, F::CommandDriver, "UDP forwards need a VM; the command driver has only TCP"),
        refuse(
            F::Hostnames,
            F::Configured,
            "only a service from `snapctl service create` can share ports by hostname",
        ),
        refuse(F::Compose, F::CommandDriver, "`compose` needs a VM"),
        refuse(
            F::Logged,
            F::CommandDriver,
            "the command driver cannot take a checkpoint before each reply, which needs a VM",
        ),
        refuse(
            F::Logged,
            F::Stateless,
            "a service of type 0 has no writes to protect, and runs as several copies",
        ),
        refuse(
            F::Logged,
            F::MergeHelper,
            "a merge helper reconciles branches, which synchronous mode never creates",
        ),
        refuse(
            F::Logged,
            F::MinorityTakeover,
            "minority-takeover lets a minority continue, which may lack acknowledged writes",
        ),
        refuse(
            F::Logged,
            F::ColdBoot,
            "cold-boot discards the guest's memory, which may hold acknowledged writes",
        ),
        refuse(F::DiskMode, F::Diskless, "the guest has no disk, and this mode protects nothing else"),
    ]
};

/// Checks that the service has no two features that exclude each other.
pub(super) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    let applies = |refusal: &&Refusal| refusal.wanted.is_in(service) && refusal.obstacle.is_in(service);
    let Some(Refusal { wanted, why, .. }) = REFUSALS.iter().find(applies) else { return Ok(()) };
    Err(match wanted {
        Feature::Lan => format!("a guest on the LAN {why}"),
        Feature::Logged | Feature::DiskMode => {
            format!("durability cannot be {}: {why}", service.durability())
        }
        _ => (*why).to_owned(),
    })
}

impl ServiceSettings {
    /// The setting that rules out synchronous mode, if any, and why.
    // Resolving the settings calls this, so these obstacles must look only at what is stored.
    #[must_use]
    pub fn sync_obstacle(&self) -> Option<&'static str> {
        let applies = |refusal: &&Refusal| refusal.wanted == Feature::Logged && refusal.obstacle.is_in(self);
        REFUSALS.iter().find(applies).map(|refusal| refusal.why)
    }
}

#[cfg(test)]
mod tests {
    use sustain_vmdriver::MacAddress;

    use super::Feature::*;
    use super::*;
    use crate::config::{
        ClientAddresses, DriverKind, DurabilityMode, ForwardConfig, ProbeConfig, ServiceSpec, ServiceType,
        UdpForward, load,
    };

    const ALL: [Feature; 18] = [
        DiskMode,
        Diskless,
        Configured,
        CommandDriver,
        Compose,
        Stateless,
        Logged,
        Unlogged,
        MergeHelper,
        MinorityTakeover,
        ColdBoot,
        Lan,
        Outbound,
        TcpForwards,
        UdpForwards,
        RealAddresses,
        Hostnames,
        TcpProbe,
    ];

    /// The features that a feature cannot be without.
    fn needs(feature: Feature) -> &'static [Feature] {
        match feature {
            Lan => &[Logged],
            Hostnames | TcpProbe => &[TcpForwards],
            _ => &[],
        }
    }

    /// Returns a created VM with these features, or none if no settings can express them.
    fn service_with(features: &[Feature]) -> Option<ServiceSettings> {
        let text = "name = 'a'\nfirst-server = 'a'\nvm = { memory = '1GiB', disk = 'd' }";
        let mut it = ServiceSpec::new(toml::from_str(text).unwrap()).settings();
        let listen = "0.0.0.0:80".parse().unwrap();
        let guest_port = 80.try_into().unwrap();
        for feature in features {
            match feature {
                Configured => it.is_created = false,
                CommandDriver => {
                    it.config.driver = DriverKind::Command;
                    it.config.vm = None;
                    it.config.command = Some(toml::from_str("folder = '/programs'").unwrap());
                }
                Compose => it.options.compose = true,
                Stateless => it.config.kind = ServiceType::Unchanging,
                Logged => it.options.durability = Some(DurabilityMode::Sync),
                DiskMode => it.options.durability = Some(DurabilityMode::Disk),
                Diskless => {
                    let vm = it.config.vm.as_mut()?;
                    vm.kernel = vm.disk.take().or(vm.kernel.take());
                }
                Unlogged => it.options.durability = None,
                MergeHelper => it.config.merge = Some(toml::from_str("helper = '/merge'").unwrap()),
                MinorityTakeover => it.options.minority_takeover = Some(true),
                ColdBoot => it.hardware.cold_boot = Some(true),
                Lan => it.options.lan_mac = Some(MacAddress::local([1; 6])),
                Outbound => it.config.vm.as_mut()?.outbound = true,
                TcpForwards => it.config.forwards = vec![ForwardConfig { listen, guest_port, refusal: None }],
                UdpForwards => it.options.udp_forwards = vec![UdpForward::new(listen, guest_port)],
                RealAddresses => it.options.client_addresses = Some(ClientAddresses::Real),
                Hostnames => it.options.hostnames = vec!["example.org".parse().unwrap()],
                TcpProbe => it.config.probe = Some(ProbeConfig::default()),
            }
        }
        Some(it)
    }

    #[test]
    fn each_listed_combination_is_refused_with_its_own_reason() {
        for Refusal { wanted, obstacle, why } in REFUSALS {
            let service = service_with(&[needs(*wanted), &[*wanted, *obstacle]].concat()).unwrap();
            let error = load::check_service(&service).unwrap_err();
            assert!(error.ends_with(why), "{wanted:?} with {obstacle:?}: {error}");
        }
    }

    #[test]
    fn no_other_combination_is_refused() {
        let mut accepted = 0;
        for one in ALL {
            for other in ALL {
                let Some(service) = service_with(&[needs(one), needs(other), &[one, other]].concat()) else {
                    continue;
                };
                if check_service(&service).is_ok() {
                    assert_eq!(load::check_service(&service), Ok(()), "{one:?} with {other:?}");
                    accepted += 1;
                }
            }
        }
        assert!(accepted > ALL.len() * ALL.len() / 2, "{accepted}");
    }
}
