//! The scenario `bridged`: a guest with `--network lan`, whose clients depend on no node and are never excused.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use super::nemesis::{FAILOVER, Fault, Place, UNNOTICED, kill_when_safe};
use super::trial::{Inject, Trial};
use crate::connections::lan::become_router;
use crate::faults::settings::Settings;
use crate::faults::testbed::{SERVICE, Testbed, ensure, json_output, name};
use crate::faults::workload::Postgres;
use crate::support::run_of;

const fn fault(name: &'static str, gap_max: Duration, inject: Inject) -> Fault {
    Fault { name, place: Place::Bridged, gap_max, inject }
}

pub(super) const BORROWED: [&str; 2] = ["move", "freeze:primary"];

pub(super) const FAULTS: [Fault; 7] = [
    fault("kill-1:primary", FAILOVER, |trial, nodes| kill_as_primary(trial, nodes, 0)),
    fault("kill-2:primary", FAILOVER, |trial, nodes| kill_as_primary(trial, nodes, 1)),
    fault("kill-3:primary", FAILOVER, |trial, nodes| kill_as_primary(trial, nodes, 2)),
    fault("kill-1:standby", UNNOTICED, |trial, nodes| kill_as_standby(trial, nodes, 0)),
    fault("kill-2:standby", UNNOTICED, |trial, nodes| kill_as_standby(trial, nodes, 1)),
    fault("kill-3:standby", UNNOTICED, |trial, nodes| kill_as_standby(trial, nodes, 2)),
    // The old primary still reaches the clients, so it could take the guest's address back from its successor.
    fault("isolate:primary", FAILOVER, |trial, nodes| {
        trial.isolate(nodes[0]);
        trial.expect_service(&nodes)?;
        trial.observe(5);
        trial.expect_service(&nodes)
    }),
];

/// Creates the guest on a LAN, and moves this thread to the LAN's router.
pub(super) fn testbed(settings: &Settings, logs: &Path) -> Result<Testbed, String> {
    let mut bed = Testbed::without_service(&Postgres::Bridged, settings, logs);
    bed.note("scenario bridged");
    bed.dhcp = Some(become_router(bed.network(), logs));
    for node in bed.nodes() {
        let config = bed.cluster.config(node.into());
        let text = fs::read_to_string(&config).unwrap();
        fs::write(config, format!("lan-interface = \"eth0\"\n{text}")).unwrap();
    }
    bed.start_nodes();
    bed.cluster.wait_for_peers(0);
    let mut create = run_of(&bed.cluster.programs[0]);
    create.args(["--json", "service", "create", SERVICE, "--timeout", "10m", "--config"]);
    create.arg(bed.cluster.config(0));
    create.args(["--durability", settings.durability()]);
    bed.workload.define(&mut create, &bed.cluster.directory().join("service"));
    json_output(&mut create).map_err(|error| format!("`service create`: {error}"))?;
    Ok(bed)
}

fn kill_as_primary(trial: &mut Trial, nodes: [u8; 3], victim: u8) -> Result<(), String> {
    if nodes[0] != victim {
        prepare_primary(trial, victim)?;
    }
    kill_when_safe(trial, victim)?;
    trial.expect_service(&nodes)
}

fn kill_as_standby(trial: &mut Trial, nodes: [u8; 3], victim: u8) -> Result<(), String> {
    if nodes[0] == victim {
        prepare_primary(trial, nodes[1])?;
    }
    kill_when_safe(trial, victim)?;
    trial.expect_service(&nodes)
}

/// Moves the service before a fault. Connections must survive the move, but its gap is not part of the fault's.
fn prepare_primary(trial: &mut Trial, node: u8) -> Result<(), String> {
    trial.bed.snapctl(node, &["move", SERVICE, &name(node)])?;
    trial.bed.note(&format!("  moved to {}", name(node)));
    trial.recover()?;
    ensure(trial.bed.wait_for_primary()? == node, || "the service is on another node".into())?;
    trial.connections().begin_fault();
    trial.gaps().restart(Instant::now());
    Ok(())
}
