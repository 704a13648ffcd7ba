//! Numbers for monitoring, in the text format of Prometheus
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>). Names of services need no escaping.

use std::fmt::Write;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use sustain_proto::ServiceName;

use crate::api::admin::{AdminState, NodeHealth, NodeStatus, node_health};
use crate::clock;
use crate::logic::Role;
use crate::service::{ServiceHealth, ServiceStatus};

pub(super) async fn metrics(State(state): State<Arc<AdminState>>) -> impl IntoResponse {
    let (status, health) = node_health(&state).await;
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text(&status, &health, clock::wall_ms()))
}

/// A number of a node, or of a service.
struct Metric<T> {
    name: &'static str,
    help: &'static str,
    /// None: left out.
    value: fn(&T, u64) -> Option<f64>,
}

const OF_NODE: [Metric<NodeStatus>; 6] = [
    Metric {
        name: "sustain_peers",
        help: "Other members of the cluster.",
        value: |node, _| Some(node.peers.len() as f64),
    },
    Metric {
        name: "sustain_peers_reachable",
        help: "Those that answer.",
        value: |node, _| Some(node.peers.iter().filter(|peer| peer.reachable).count() as f64),
    },
    Metric {
        name: "sustain_keeping_margin",
        help: "Copies or fragments around this node beyond those needed; below zero they are short.",
        value: |node, _| Some(node.keeping.as_ref()?.margin as f64),
    },
    Metric {
        name: "sustain_keeping_missing_parts",
        help: "Parts of packs that this node is to hold and that are still to come.",
        value: |node, _| Some(node.keeping.as_ref()?.missing_parts as f64),
    },
    Metric {
        name: "sustain_keeping_unavailable_parts",
        help: "Parts of packs that this node is to hold and that nobody has given for long.",
        value: |node, _| Some(node.keeping.as_ref()?.given_by_nobody.values().sum::<usize>() as f64),
    },
    Metric {
        name: "sustain_bad_packs",
        help: "Packs that are damaged here.",
        value: |node, _| Some(node.scrub.bad.len() as f64),
    },
];

const OF_SERVICE: [Metric<ServiceStatus>; 9] = [
    Metric {
        name: "sustain_service_is_server",
        help: "Whether this node is the server.",
        value: |service, _| Some(f64::from(u8::from(service.role == Role::Server))),
    },
    Metric {
        name: "sustain_service_has_server",
        help: "Whether this node knows of a server.",
        value: |service, _| Some(f64::from(u8::from(service.server.is_some()))),
    },
    Metric {
        name: "sustain_service_problem",
        help: "Whether something is wrong; snapctl status says what.",
        value: |service, _| Some(f64::from(u8::from(service.problem.is_some()))),
    },
    Metric {
        name: "sustain_service_running_seq",
        help: "Number of the newest snapshot taken.",
        value: |service, _| Some(service.running_seq? as f64),
    },
    Metric {
        name: "sustain_service_durable_seq",
        help: "Number of the newest durable snapshot.",
        value: |service, _| Some(service.durable_seq? as f64),
    },
    Metric {
        name: "sustain_service_durable_survives",
        help: "Losses of nodes that it survives, besides the server's.",
        value: |service, _| Some(f64::from(service.durable_survives?)),
    },
    Metric {
        name: "sustain_service_pause_seconds",
        help: "Median pause of the guest for a snapshot.",
        value: |service, _| Some(service.pause_ms_median? / 1e3),
    },
    Metric {
        name: "sustain_service_drill_passed",
        help: "Whether the last drill here went well.",
        value: |service, _| Some(f64::from(u8::from(service.drill.as_ref()?.failure.is_none()))),
    },
    Metric {
        name: "sustain_service_drill_age_seconds",
        help: "Time since that drill.",
        value: |service, now_ms| Some(now_ms.saturating_sub(service.drill.as_ref()?.at_ms) as f64 / 1e3),
    },
];

const OF_NODE_HEALTH: [Metric<NodeHealth>; 1] = [Metric {
    name: "sustain_problems",
    help: "Problems that make snapctl status --check fail.",
    value: |node, _| Some(node.problems.as_ref()?.len() as f64),
}];

const OF_SERVICE_HEALTH: [Metric<ServiceHealth>; 2] = [
    Metric {
        name: "sustain_service_conflicts",
        help: "Conflicts and rollbacks that wait for snapctl resolve.",
        value: |service, _| Some(service.conflicts.len() as f64),
    },
    Metric {
        name: "sustain_service_standbys_ready",
        help: "Standbys that could take over now.",
        value: |service, _| Some(service.standbys.iter().filter(|one| one.obstacle.is_none()).count() as f64),
    },
];

fn text(status: &NodeStatus, health: &NodeHealth, now_ms: u64) -> String {
    of_node(&OF_NODE, status, now_ms)
        + &of_node(&OF_NODE_HEALTH, health, now_ms)
        + &of_services(&OF_SERVICE, &status.services, |one| &one.service, now_ms)
        + &of_services(&OF_SERVICE_HEALTH, &health.services, |one| &one.service, now_ms)
}

fn head(name: &str, help: &str) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} gauge\n")
}

fn of_node<T>(metrics: &[Metric<T>], node: &T, now_ms: u64) -> String {
    let text = |Metric { name, help, value }: &Metric<T>| {
        Some(format!("{}{name} {}\n", head(name, help), value(node, now_ms)?))
    };
    metrics.iter().filter_map(text).collect()
}

fn of_services<T>(
    metrics: &[Metric<T>],
    services: &[T],
    label: fn(&T) -> &ServiceName,
    now_ms: u64,
) -> String {
    let mut text = String::new();
    for Metric { name, help, value } in metrics {
        text.push_str(&head(name, help));
        for service in services {
            if let Some(value) = value(service, now_ms) {
                // Writing to a string never fails.
                let _ = writeln!(text, "{name}{{service=\"{}\"}} {value}", label(service));
            }
        }
    }
    text
}
