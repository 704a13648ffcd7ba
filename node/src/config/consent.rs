//! A node's consent to what a service that is defined in the cluster may do on its host.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Config, ServiceConfig, ServiceSettings};

/// Replaces a directory of programs that the node does not allow, so that not even a drill can run them.
const NO_PROGRAMS: &str = "/dev/null";

/// An entry of `allow`. Services in the node's own file need none, because its operator wrote them there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Consent {
    /// Running the service's hook.
    Hooks,
    /// Running the programs of the command driver.
    CommandDriver,
    /// Running a program as the health probe.
    CommandProbes,
    /// Connections from the guest to the Internet.
    Outbound,
    /// Also to this host. No service needs it to run here.
    OutboundHost,
    /// Also to private addresses and this host's networks. No service needs it to run here.
    OutboundLan,
}

impl Consent {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hooks => "hooks",
            Self::CommandDriver => "command-driver",
            Self::CommandProbes => "command-probes",
            Self::Outbound => "outbound",
            Self::OutboundHost => "outbound-host",
            Self::OutboundLan => "outbound-lan",
        }
    }

    /// The consents that a service needs.
    #[must_use]
    pub fn needed_by(service: &ServiceConfig) -> BTreeSet<Self> {
        let needs = [
            (Self::Hooks, !service.hook.is_empty()),
            (Self::CommandDriver, service.command.is_some()),
            (Self::CommandProbes, service.probe.as_ref().is_some_and(|probe| probe.command.is_some())),
            (Self::Outbound, service.vm.as_ref().is_some_and(|vm| vm.outbound)),
        ];
        needs.into_iter().filter_map(|(consent, is_needed)| is_needed.then_some(consent)).collect()
    }

    /// The consents that a service needs beyond `allowed`, if any.
    pub(crate) fn missing(service: &ServiceConfig, allowed: &BTreeSet<Self>) -> Option<MissingConsent> {
        let missing = &Self::needed_by(service) - allowed;
        (!missing.is_empty()).then_some(MissingConsent(missing))
    }
}

impl ServiceSettings {
    /// Removes what the node does not allow from the settings, and returns the reason that the node cannot take over.
    pub(crate) fn withhold(&mut self, node: &Config) -> Option<String> {
        let missing = Consent::missing(self, &node.allow)?;
        let service = &mut self.config;
        if missing.contains(Consent::CommandDriver)
            && let Some(command) = &mut service.command
        {
            command.folder = NO_PROGRAMS.into();
        }
        if missing.contains(Consent::Hooks) {
            service.hook.clear();
        }
        if missing.contains(Consent::CommandProbes) {
            service.probe = None;
        }
        if missing.contains(Consent::Outbound)
            && let Some(vm) = &mut service.vm
        {
            vm.outbound = false;
        }
        Some(format!("the service needs {missing}, which {} does not allow: {}", node.name, missing.remedy()))
    }
}

/// Displayed as the entries that `allow` lacks.
pub(crate) struct MissingConsent(BTreeSet<Consent>);

impl MissingConsent {
    pub(crate) fn contains(&self, consent: Consent) -> bool {
        self.0.contains(&consent)
    }

    /// What the node's operator can do.
    pub(crate) fn remedy(&self) -> String {
        let names: Vec<&str> = self.0.iter().map(|consent| consent.as_str()).collect();
        format!("run `sudo snapctl allow {}` on that node", names.join(" "))
    }
}

impl fmt::Display for MissingConsent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.0.iter().map(|consent| format!("\"{}\"", consent.as_str())).collect();
        f.write_str(&names.join(", "))
    }
}
