//! Observes a created service in synchronous mode: its commands, its routes and its metrics.

use std::net::SocketAddr;
use std::path::Path;

use sustain_testkit::http;

use super::daemons::{TIMEOUT, enable_http};
use super::surface::Surface;
use crate::cluster::Cluster;
use crate::support::{Bench, guest, run_of};
use crate::upgrade::synchronous::{planned, wait_for_voters};

/// A GET of a route that takes only POST is answered with 405, and that of an unknown route with 404.
const ADMIN_ROUTES: &str = "services services/definition services/check services/check-sync services/check-clients \
    services/create services/set services/delete services/undelete services/purge access export resolve upgrade \
    keys/change keys/forget power rollback/choose rollback take-over";

const CREATE: &str = "service create counter --kernel vmlinuz --initramfs initramfs.cpio.gz --memory 128M \
    --accel tcg --forward 8080 --durability sync";

const ADDED_DELAY: &str = "sustain_service_added_delay_seconds";

pub(super) fn observe(program: &Path) -> Surface {
    let mut cluster = planned(program);
    let addresses = [0, 1, 2].map(|node| enable_http(&cluster, node));
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.wait_for_peers(0);
    let bench = Bench::new();
    for file in ["vmlinuz", "initramfs.cpio.gz"] {
        std::fs::copy(guest().join(file), bench.path(file)).unwrap();
    }
    let run = |surface: &mut Surface, name: &str, line: &str| {
        let mut command = run_of(program);
        command.current_dir(bench.path("")).args(line.split(' ')).arg("--config").arg(cluster.config(0));
        surface.run(name, &mut command);
    };

    let mut surface = Surface::default();
    run(&mut surface, "service create", CREATE);
    cluster.wait("an increment", || cluster.ask(1, "/count"));
    wait_for_voters(&cluster);
    routes(&cluster, addresses[0], &mut surface);
    for line in [
        "service ls",
        "service set counter --keep-last 3",
        "service set unknown --keep-last 3",
        "upgrade --dry-run",
        "key export --recovery --to recovery",
        "pin counter@latest --name p",
        "rollback counter --to p --dry-run",
        "service take-over counter --yes",
        "service stop counter --force --yes",
        "service start counter",
        "service delete counter",
        "service delete counter --yes",
        "service undelete counter",
        "service delete counter --purge --yes",
    ] {
        run(&mut surface, line, line);
    }
    surface
}

/// Observes the first node, which is the primary.
fn routes(cluster: &Cluster, address: SocketAddr, surface: &mut Surface) {
    for route in ADMIN_ROUTES.split(' ').map(|route| format!("/v1/{route}")) {
        surface.add_response(&route, &http::get_unix(&cluster.admin_socket(0), &route, TIMEOUT).unwrap());
    }
    // The checks of the doctor depend on the host, and the rest of the status is in the record of the daemons.
    let doctor = http::get_unix(&cluster.admin_socket(0), "/v1/doctor", TIMEOUT).unwrap();
    surface.add(format!("GET /v1/doctor: status {}", doctor.status));
    let status = cluster.status(0).unwrap();
    for field in ["durability", "log"] {
        surface.add_json(&format!("status: $.services[].{field}"), &status["services"][0][field]);
    }
    // These routes read a periodic sample, which may be older than the service's first reply.
    for path in ["/", "/page/data", "/healthz", "/readyz"] {
        let response =
            cluster.wait(path, || http::get(address, path, TIMEOUT).ok().filter(|it| it.status != 503));
        surface.add(format!("GET {path}: status {}", response.status));
    }
    surface.add_metrics(&cluster.wait("a measured delay", || metrics_after_a_reply(cluster, address)));
}

/// Returns the metrics unless the added delay lacks its value, which needs a reply between two periodic samples. The
/// first reply of a service may precede the first sample. Older releases do not declare this metric.
fn metrics_after_a_reply(cluster: &Cluster, address: SocketAddr) -> Option<String> {
    cluster.ask(1, "/count")?;
    let metrics = http::get(address, "/metrics", TIMEOUT).unwrap().body;
    let is_declared = metrics.contains(ADDED_DELAY);
    let has_value = metrics.lines().any(|line| line.starts_with(ADDED_DELAY));
    if is_declared && !has_value {
        return None;
    }
    Some(metrics)
}
