//! The demo: starts a cluster of processes and a VM, kills the primary, and verifies the failover.

mod cluster;
mod connection;
pub(crate) mod counter;
mod init;
mod initramfs;
mod kernel;
mod source;
mod timeline;
mod verdict;
mod workload;

use std::time::{Duration, Instant};

use sustain_node::clock::wall_ms;
use sustain_node::config::DurabilityMode;
use sustain_node::events::{Happening, NodeEvent};
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::client::runtime;
use crate::guest::GuestArgs;
use crate::interrupt::signal;
use crate::output::Output;

use cluster::DemoCluster;
use connection::Connection;
pub(crate) use source::Source;
use sustain_failover::Role;
use timeline::Timeline;
use verdict::{Outcome, evaluate};
use workload::Workload;

/// The demo's options.
pub(crate) struct Settings {
    /// The service's mode.
    pub(crate) durability: DurabilityMode,
    /// Number of nodes.
    pub(crate) nodes: usize,
    /// Durable snapshots before the kill.
    pub(crate) snapshots: u64,
    /// Whether to keep the cluster's directory.
    pub(crate) keep: bool,
    /// The guest's service.
    pub(crate) guest: GuestArgs,
    /// What runs the service.
    pub(crate) source: Source,
}

/// Boot timeout. Under emulation on a busy machine, booting can take several minutes.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// How long the requested snapshots may take to become durable.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a takeover may take before the demo fails.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(180);

/// The responses between the last durable snapshot and the kill, so that some counts are in no snapshot.
const RESPONSES_AFTER_SNAPSHOT: usize = 5;

/// Interval between queries for the nodes' events.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the demo, and cleans up its processes and directory whatever the outcome.
pub(crate) fn run(settings: &Settings, output: &Output) -> Result<u8, Failure> {
    let runtime = runtime(tokio::runtime::Builder::new_multi_thread().worker_threads(1))?;
    runtime.block_on(async {
        let mut cluster = DemoCluster::start(settings).await?;
        let result = tokio::select! {
            result = run_scenario(settings, output, &mut cluster) => result,
            _ = signal() => Err(Failure::new(exit::INTERRUPTED, "interrupted; nothing is left behind")),
        };
        let result = result.map_err(|failure| cluster.attach_logs(failure));
        let directory = cluster.stop(settings.keep).await;
        if let Some(directory) = directory {
            output.message(&format!("the nodes' stores and logs are in {}", directory.display()));
        }
        result
    })
}

async fn run_scenario(
    settings: &Settings,
    output: &Output,
    cluster: &mut DemoCluster,
) -> Result<u8, Failure> {
    let mut timeline = Timeline::new(*output);
    timeline.note("start", &format!("{} nodes as processes, {}", cluster.nodes.len(), cluster.location()))?;
    timeline.note("guest", &settings.source.describe())?;
    let mode = match settings.durability {
        DurabilityMode::Sync => "durability is sync: each response waits until its count is replicated",
        _ => "durability is async: responses do not wait for replication",
    };
    timeline.note("durability", mode)?;
    if let Some(address) = cluster.nodes.last().map(|node| node.http) {
        timeline.note("status-page", &format!("a status page is at http://{address}/"))?;
    }
    let primary = wait_for_primary(cluster, &mut timeline, BOOT_TIMEOUT, "the first primary").await?;
    // A connection ends with the node through which it enters.
    let entry = (0..cluster.nodes.len()).rfind(|node| *node != primary).unwrap_or(primary);
    let workload = Workload::start(cluster.nodes[entry].service);
    let booted = |_: &Timeline, _: &[_]| workload.responses() > 0;
    wait_until(cluster, &mut timeline, BOOT_TIMEOUT, "the guest's first response", booted).await?;
    let at = &cluster.nodes[entry].name;
    timeline.note("serving", &format!("the service has started; a client sends requests through {at}"))?;
    watch_snapshots(settings, cluster, &mut timeline).await?;
    let wanted = workload.responses() + RESPONSES_AFTER_SNAPSHOT;
    let has_counted = |_: &Timeline, _: &[_]| workload.responses() >= wanted;
    wait_until(cluster, &mut timeline, SNAPSHOT_TIMEOUT, "further responses", has_counted).await?;

    let mut connection = open_connection(cluster, &mut timeline, [primary, entry]).await?;
    let vm_pid = cluster.status(primary).await?.services.first().and_then(|service| service.status.vm_pid);
    // Set before the kill: the first failed request may come immediately, and may be the only one.
    workload.expect_outage();
    let killed = cluster.kill(primary, vm_pid).await?;
    workload.primary_is_dead();
    let vm = settings.source.is_vm();
    timeline.kill(&cluster.nodes[primary].name, killed.time_ms, killed.vm_pid.filter(|_| vm))?;
    let sent = match &mut connection {
        Some(connection) => connection.send().await,
        None => Ok(()),
    };
    let successor = wait_for_primary(cluster, &mut timeline, TAKEOVER_TIMEOUT, "a new primary").await?;
    let has_continued = |_: &Timeline, _: &[_]| workload.has_continued();
    wait_until(cluster, &mut timeline, TAKEOVER_TIMEOUT, "a response after the takeover", has_continued)
        .await?;
    let observations = workload.stop();
    timeline.report_client(&observations)?;
    let connection_survived = match connection {
        Some(connection) => Some(finish_connection(connection, sent, &timeline).await?),
        None => None,
    };
    let returned = rejoin(cluster, &mut timeline, primary).await?;

    let outcome = Outcome {
        nodes: cluster.nodes.len(),
        successor,
        killed_ms: killed.time_ms,
        returned,
        connection_survived,
        vm,
        durability: settings.durability,
    };
    let verdict = evaluate(&outcome, &timeline, &observations)?;
    timeline.end(&verdict)?;
    Ok(if verdict.ok { exit::SUCCESS } else { exit::FAILURE })
}

/// Opens the connection that is to outlive the primary, unless the service has no gateway.
async fn open_connection(
    cluster: &DemoCluster,
    timeline: &mut Timeline,
    [primary, entry]: [usize; 2],
) -> Result<Option<Connection>, Failure> {
    if !cluster.has_gateway(primary).await? {
        timeline.note("no-gateway", "the service has no gateway, so its connections end with the primary")?;
        return Ok(None);
    }
    let node = &cluster.nodes[entry];
    let connection = Connection::open(node.service).await;
    let connection = connection.map_err(|error| {
        Failure::new(exit::FAILURE, format!("cannot connect through {}: {error}", node.name))
    })?;
    let description =
        format!("connection {} through {} has had a response and stays open", connection.local, node.name);
    timeline.note_of_client("connection-open", &description)?;
    Ok(Some(connection))
}

/// Reports whether the request that was `sent` during the outage has been answered on the same connection.
async fn finish_connection(
    mut connection: Connection,
    sent: std::io::Result<()>,
    timeline: &Timeline,
) -> Result<bool, Failure> {
    let local = connection.local;
    let response = async {
        sent?;
        connection.receive().await
    }
    .await;
    let (event, what) = match &response {
        Ok(_) => ("connection-survived", "is still open: the new primary has answered on it".to_owned()),
        Err(error) => ("connection-broken", format!("has ended: {error}")),
    };
    timeline.note_of_client(event, &format!("connection {local} {what}"))?;
    Ok(response.is_ok())
}

/// Reports events until a node becomes the primary, and returns that node.
async fn wait_for_primary(
    cluster: &mut DemoCluster,
    timeline: &mut Timeline,
    timeout: Duration,
    what: &str,
) -> Result<usize, Failure> {
    let mut primary = None;
    wait_until(cluster, timeline, timeout, what, |_, new_events| {
        let is_primary =
            |happening: &Happening| matches!(happening, Happening::Role { to: Role::Server, .. });
        primary =
            primary.or(new_events.iter().find(|(_, event)| is_primary(&event.what)).map(|(node, _)| *node));
        primary.is_some()
    })
    .await?;
    primary.ok_or_else(|| Failure::new(exit::FAILURE, format!("timed out waiting for {what}")))
}

/// Reports the nodes' events in time order until `holds` returns true.
async fn wait_until(
    cluster: &mut DemoCluster,
    timeline: &mut Timeline,
    timeout: Duration,
    what: &str,
    mut holds: impl FnMut(&Timeline, &[(usize, NodeEvent)]) -> bool,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    loop {
        let new_events = timeline.poll(cluster).await?;
        if holds(timeline, &new_events) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::new(
                exit::FAILURE,
                format!("timed out waiting for {what} after {} s", timeout.as_secs()),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn watch_snapshots(
    settings: &Settings,
    cluster: &mut DemoCluster,
    timeline: &mut Timeline,
) -> Result<(), Failure> {
    // Count only snapshots taken from now on. Earlier ones show a booting guest without any client requests.
    let from = wall_ms();
    let mut durable = 0;
    wait_until(cluster, timeline, SNAPSHOT_TIMEOUT, "the durable snapshots", |_, new_events| {
        let is_durable =
            |event: &NodeEvent| matches!(event.what, Happening::Durable { .. }) && event.time_ms > from;
        durable += new_events.iter().filter(|(_, event)| is_durable(event)).count() as u64;
        durable >= settings.snapshots
    })
    .await
}

/// Restarts the killed node, which must return as a standby of the new primary.
async fn rejoin(cluster: &mut DemoCluster, timeline: &mut Timeline, node: usize) -> Result<bool, Failure> {
    cluster.restart(node).await?;
    let deadline = Instant::now() + BOOT_TIMEOUT;
    let own = cluster.nodes[node].id;
    loop {
        if let Ok(status) = cluster.status(node).await {
            let service = status.services.first().map(|service| &service.status);
            let follows = service.and_then(|service| service.server).is_some_and(|primary| primary != own);
            if follows && service.is_some_and(|service| service.role == Role::Candidate) {
                let name = &cluster.nodes[node].name;
                timeline.note("returned", &format!("{name} has restarted and is a standby"))?;
                return Ok(service.is_some_and(|service| service.vm_pid.is_none()));
            }
        }
        if Instant::now() > deadline {
            return Err(Failure::new(exit::FAILURE, "the killed node did not return as a standby in time"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
