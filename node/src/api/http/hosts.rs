//! Refuses requests under foreign host names.
//!
//! A web page can point its own name at this node, and its scripts may then read every answer (DNS rebinding). The
//! browser still sends that name in the header `Host`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;

use crate::api::admin::AdminState;
use crate::config::{Config, Hostname};
use crate::events::{EventLog, Happening};

/// The suffixes that routers and mDNS give to a machine's name. Nobody can register a name under them.
const LOCAL_SUFFIXES: [&str; 6] = ["local", "lan", "home", "home.arpa", "internal", "localdomain"];

/// The routes whose status code is their answer. A load balancer sends them any name, and would take a refusal for a
/// failed node.
const PROBES: [&str; 2] = ["/healthz", "/readyz"];

/// The most refused names that a process reports.
const REPORTED_MAX: usize = 16;

const REFUSAL: &str = "this node does not answer under that name; list it in `http-names` in the node's configuration, \
                       or use an IP address\n";

/// The names under which the node answers, besides IP addresses.
pub(super) struct Hosts {
    names: BTreeSet<Hostname>,
    events: Arc<EventLog>,
    reported: Mutex<BTreeSet<Hostname>>,
}

impl Hosts {
    pub(super) fn of(state: &AdminState) -> Self {
        let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let names = own_names(&state.config, machine.trim());
        Self { names, events: state.events.clone(), reported: Mutex::default() }
    }

    fn is_own(&self, host: &str) -> bool {
        let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        is_address || Hostname::matching(Some(host)).iter().any(|name| self.names.contains(name))
    }

    /// Tells the operator once of a refused name, which may be that of a proxy or of a monitoring system.
    fn report(&self, host: &str) {
        let Ok(name) = host.parse::<Hostname>() else { return };
        let mut reported = self.reported.lock();
        if reported.len() < REPORTED_MAX && reported.insert(name.clone()) {
            let what = format!(
                "the HTTP port has refused a request for the name {name}; if that name is yours, list it in \
                 `http-names` and restart the node"
            );
            self.events.add(Happening::Problem { service: None, what });
        }
    }
}

fn own_names(config: &Config, machine: &str) -> BTreeSet<Hostname> {
    let mut names = vec!["localhost".to_owned(), "*.localhost".to_owned()];
    let short = machine.split('.').next().unwrap_or_default();
    for name in [config.name.as_str(), machine, short] {
        // A node's name is free text, and must not become a wildcard.
        if !name.contains('*') {
            names.push(name.to_owned());
            names.extend(LOCAL_SUFFIXES.map(|suffix| format!("{name}.{suffix}")));
        }
    }
    for address in config.paths().addresses {
        names.extend(address.to_string().rsplit_once(':').map(|(host, _)| host.to_owned()));
    }
    if let Some(dns) = &config.dns {
        names.extend([dns.zone.clone(), format!("*.{}", dns.zone)]);
    }
    let parsed = names.iter().filter_map(|name| name.parse().ok());
    parsed.chain(config.http_names.iter().cloned()).collect()
}

/// Passes a request on unless it names a foreign host. No browser sends one without a name.
pub(super) async fn check(State(hosts): State<Arc<Hosts>>, request: Request, next: Next) -> Response {
    let given = request.headers().get(header::HOST).map(|value| Authority::try_from(value.as_bytes()));
    let Some(authority) = request.uri().authority().cloned().map(Ok).or(given) else {
        return next.run(request).await;
    };
    let host = authority.as_ref().map_or("", Authority::host);
    if hosts.is_own(host) {
        return next.run(request).await;
    }
    if PROBES.contains(&request.uri().path()) {
        // The reasons would describe the services.
        let status = next.run(request).await.status();
        if status.is_success() {
            return (status, "ok\n").into_response();
        }
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    hosts.report(host);
    (StatusCode::MISDIRECTED_REQUEST, REFUSAL).into_response()
}
