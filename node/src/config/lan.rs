//! The settings of a service whose guest is a machine on the nodes' LAN.

use super::{ResolvedService, ServiceSettings};

pub(super) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    if service.options.lan_mac.is_none() {
        return Ok(());
    }
    let why = match &service.vm {
        None => "must be a VM",
        Some(_) if !service.is_created => "must be made by `snapctl service create`",
        Some(_) if service.options.compose => "cannot be the appliance",
        Some(_) if !service.is_sync() => {
            "needs --durability sync, because two primaries would compete for its address"
        }
        Some(vm) if vm.outbound => "needs no --outbound, because it uses the LAN's router",
        Some(_) if !service.forwards.is_empty() || !service.udp_forwards().is_empty() => {
            "has no forwards, because clients reach all ports at its own address"
        }
        Some(_) if service.probe.is_some() => "has no probe, because its own host cannot connect to it",
        Some(_) => return Ok(()),
    };
    Err(format!("a guest on the LAN {why}"))
}

impl ResolvedService {
    /// Says how to let this node run the guest, if that is on the LAN and the node has not consented.
    pub(crate) fn lan_remedy(&self) -> Option<String> {
        if self.lan_mac.is_none() || self.lan_interface.is_some() {
            return None;
        }
        let remedy = "if the node has a cable to the guest's LAN, add `lan-interface = \"NAME\"` at the top of its \
            configuration and restart it (docs/guide/lan.md)";
        Some(remedy.to_owned())
    }
}
