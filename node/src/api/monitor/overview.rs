//! What `snapctl status` and the status page show about a service besides its verdict.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

use super::board::{Failover, Tracked};
use super::cost::Cost;
use super::restore_points::RestorePoint;
use super::traffic::Traffic;
use crate::api::admin::AdminState;
use crate::config::Hostname;
use crate::config::drivers::machine_of;
use crate::service::application::Application;

/// Further fields of a service in a node's status.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// All ports of the service on this node.
    pub ports: Vec<Port>,
    /// The names for which the shared ports lead to the service.
    pub hostnames: Vec<Hostname>,
    /// The guest's MAC address, if it is a machine on the LAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lan_mac: Option<sustain_vmdriver::MacAddress>,
    /// The last failover that this node has seen since it started.
    pub last_failover: Option<Failover>,
    /// The recent traffic. Only the primary measures it.
    pub traffic: Option<Traffic>,
    /// What the service's log has recently cost. Only the primary measures it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
    /// The restore points, newest first; none if they were not requested or could not be read.
    pub restore_points: Option<Vec<RestorePoint>>,
    /// The service's Compose application.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application: Option<Application>,
}

/// A port through which clients reach a service.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Port {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The address on this node.
    pub listen: SocketAddr,
    /// The port in the guest.
    pub guest_port: u16,
    /// Whether the port leads to the service only for its hostnames.
    #[serde(default)]
    pub is_shared: bool,
}

/// The transport protocol of a [`Port`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// The port accepts connections.
    Tcp,
    /// The port accepts datagrams.
    Udp,
}

impl Overview {
    pub(crate) fn new(
        state: &AdminState,
        service: &ServiceName,
        restore_points: Option<Vec<RestorePoint>>,
        application: Option<Application>,
    ) -> Self {
        let ports = ports(state, service);
        let hostnames = state.settings_of(service).map(|it| it.hostnames.clone()).unwrap_or_default();
        let lan_mac = state.settings_of(service).and_then(|it| it.network().lan_mac());
        let sampled = state.monitor.sampled.lock();
        let tracked = sampled.board.services.get(service);
        Self {
            lan_mac,
            ports,
            hostnames,
            last_failover: tracked.and_then(|tracked| tracked.last_failover.clone()),
            traffic: tracked.and_then(Tracked::traffic),
            cost: tracked.and_then(|tracked| cost(state, tracked)),
            restore_points,
            application,
        }
    }
}

/// The recent cost of a service's log, if this node leads it.
pub(crate) fn cost(state: &AdminState, tracked: &Tracked) -> Option<Cost> {
    let service = &tracked.verdict.service;
    let settings = state.settings_of(service)?;
    let machine = machine_of(&settings);
    let has_disk = machine.disk.is_some() || machine.disk_bytes.is_some();
    let has_peers = tracked.service_health.as_ref().is_some_and(|sample| sample.members > 1);
    tracked
        .costs
        .cost(service, has_disk && has_peers && settings.is_created && settings.durability.logs_memory())
}

/// Lists the TCP ports of a service, and then its UDP ports.
pub(crate) fn ports(state: &AdminState, service: &ServiceName) -> Vec<Port> {
    let Some(settings) = state.settings_of(service) else { return Vec::new() };
    let port = |protocol, listen, guest_port| Port { protocol, listen, guest_port, is_shared: false };
    let tcp = settings.forwards.iter().map(|it| Port {
        is_shared: settings.shares(it),
        ..port(Protocol::Tcp, it.listen, it.guest_port.get())
    });
    let udp = settings.udp_forwards.iter().map(|it| port(Protocol::Udp, it.listen, it.guest_port.get()));
    tcp.chain(udp).collect()
}
