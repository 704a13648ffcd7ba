//! Metrics in the Prometheus text format, version 0.0.4
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! `prometheus-client` writes OpenMetrics. For gauges and histograms, that differs from 0.0.4 only in the final
//! `# EOF`, which is omitted here. A counter would also differ: its samples get a `_total` suffix that its `# TYPE`
//! line lacks, so counters are named with the suffix and their samples written as gauges. The encoder does not
//! escape label values; the names of services and containers need no escaping.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use sustain_failover::Role;
use sustain_failover::pacing::PaceCause;
use sustain_failover::throttle::ThrottleCause;
use sustain_proto::ServiceName;

use crate::api::admin::report::NodeReport;
use crate::api::admin::{AdminState, node_report};
use crate::api::monitor::cost::Cost;
use crate::api::monitor::{Safety, Sample, Transfer, overview};
use crate::clock;
use crate::config::DurabilityMode;
use crate::hosting::usage::Usage;
use crate::service::service_health::Latencies;

pub(super) async fn metrics(State(state): State<Arc<AdminState>>) -> Result<impl IntoResponse, StatusCode> {
    let (node, service_health) = node_report(&state).await;
    let costs = state.monitor.read(|board| {
        let all = board.services.iter();
        all.filter_map(|(name, tracked)| Some((name.clone(), overview::cost(&state, tracked)?))).collect()
    });
    let sent_bytes = state.cluster.sent_bytes();
    let text = Scrape {
        node,
        service_health,
        costs: costs.unwrap_or_default(),
        usage: state.hosting.clone().recent_usage().await,
        sent_bytes,
        now_ms: clock::wall_ms(),
    }
    .render();
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4")], text.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?))
}

/// The node's state at the time of one request.
#[derive(Debug)]
struct Scrape {
    node: NodeReport,
    service_health: Vec<Sample>,
    costs: BTreeMap<ServiceName, Cost>,
    usage: Option<Arc<Usage>>,
    sent_bytes: u64,
    now_ms: u64,
}

impl Scrape {
    fn render(self) -> Result<String, fmt::Error> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        encode_registry(&mut text, &registry)?;
        Ok(text)
    }

    fn encode_node(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let peers = &self.node.peers;
        let replication = self.node.keeping.as_ref();
        out.node("sustain_peers", "Other members of the cluster.", Some(peers.len()))?;
        let reachable = self.node.reachable_peers().count();
        out.node("sustain_peers_reachable", "Peers that respond to probes.", Some(reachable))?;
        out.node(
            "sustain_keeping_margin",
            "Copies or fragments on this node and its neighbours beyond the target; negative if below it.",
            replication.map(|status| status.margin),
        )?;
        out.node(
            "sustain_keeping_missing_parts",
            "Parts of packs that this node should store and has not received yet.",
            replication.map(|status| status.missing_parts),
        )?;
        out.node(
            "sustain_keeping_unavailable_parts",
            "Parts of packs that this node should store and that no node has supplied recently.",
            replication.map(|status| status.given_by_nobody.values().sum::<usize>()),
        )?;
        out.node("sustain_bad_packs", "Damaged packs on this node.", Some(self.node.scrub.bad.len()))?;
        let is_held = self.node.shared_address.as_ref().map(|report| u32::from(report.holder.is_some()));
        out.node("sustain_address_held", "Whether a reachable node holds the cluster's address.", is_held)?;
        let problems = self.node.problems.as_ref().map(Vec::len);
        out.node("sustain_problems", "Problems that make snapctl status --check fail.", problems)
    }

    fn encode_services(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let all: Vec<_> = self.node.services.iter().map(|it| (it.name(), &it.status)).collect();
        out.services("sustain_service_is_server", "Whether this node is the primary.", &all, |status| {
            Some(u32::from(status.role == Role::Server))
        })?;
        out.services(
            "sustain_service_has_server",
            "Whether this node knows of a primary.",
            &all,
            |status| Some(u32::from(status.server.is_some())),
        )?;
        out.services(
            "sustain_service_problem",
            "Whether snapctl status reports a problem.",
            &all,
            |status| Some(u32::from(status.problem.is_some())),
        )?;
        out.services("sustain_service_running_seq", "Number of the newest snapshot.", &all, |status| {
            status.running_seq.map(saturating)
        })?;
        out.services(
            "sustain_service_durable_seq",
            "Number of the newest durable snapshot.",
            &all,
            |status| status.durable_seq.map(saturating),
        )?;
        let help = "Node losses that the newest durable snapshot survives, besides the primary.";
        out.services("sustain_service_durable_survives", help, &all, |status| status.durable_survives)?;
        out.services("sustain_service_pause_seconds", "Median guest pause per snapshot.", &all, |status| {
            Some(status.pause_ms_median? / 1e3)
        })?;
        out.services(
            "sustain_service_drill_passed",
            "Whether the last drill here passed.",
            &all,
            |status| Some(u32::from(status.drill.as_ref()?.failure.is_none())),
        )?;
        out.services(
            "sustain_service_drill_age_seconds",
            "Time since the last drill here.",
            &all,
            |status| Some(self.now_ms.saturating_sub(status.drill.as_ref()?.at_ms) as f64 / 1e3),
        )?;

        let all: Vec<_> = self.node.services.iter().map(|it| (it.name(), &it.status)).collect();
        let help = "Conflicts and rollbacks that wait for snapctl resolve.";
        out.services("sustain_service_conflicts", help, &all, |status| Some(status.conflicts.len()))?;
        let help = "Whether the newest durable snapshot survives the loss of the primary's failure domain.";
        out.services("sustain_service_survives_site_loss", help, &all, |status| {
            Some(u32::from(status.site.as_ref()?.durable_survives))
        })?;
        out.services("sustain_service_standbys_ready", "Standbys that could take over now.", &all, |status| {
            Some(status.standbys.iter().filter(|standby| standby.obstacle.is_none()).count())
        })
    }

    fn encode_safety(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let help = "1 for the state that the status page shows, and 0 for the others.";
        let mut family = out.0.encode_descriptor("sustain_service_safety", help, None, MetricType::Gauge)?;
        for verdict in &self.node.verdicts {
            for safety in Safety::ALL {
                let labels = [("service", verdict.service.as_str()), ("state", safety.as_str())];
                family.encode_family(&labels)?.encode_gauge(&u32::from(safety == verdict.safety))?;
            }
        }
        let all: Vec<_> = self.node.verdicts.iter().map(|verdict| (&verdict.service, verdict)).collect();
        let help = "Nodes, the primary included, whose simultaneous loss the service survives.";
        out.services("sustain_service_survivable_losses", help, &all, |verdict| Some(verdict.survives))?;
        let all: Vec<_> = self
            .service_health
            .iter()
            .map(|service_health| (&service_health.service, service_health))
            .collect();
        let help =
            "Age of the newest durable snapshot, without idle time: the work that a failover would lose.";
        out.services("sustain_service_replication_lag_seconds", help, &all, |service_health| {
            Some(service_health.replication.lag_ms.filter(|_| !service_health.has_log())? as f64 / 1e3)
        })
    }

    fn encode_containers(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let all: Vec<_> =
            self.service_health.iter().filter_map(|it| Some((&it.service, it.docker.as_ref()?))).collect();
        let help = "Whether the Docker of a Compose application answers.";
        out.services("sustain_service_docker_up", help, &all, |docker| {
            Some(u32::from(docker.containers().is_some()))
        })?;
        let help = "Containers that are unhealthy, or that should run and do not.";
        out.services("sustain_service_containers_failing", help, &all, |docker| {
            docker.containers().map(|_| docker.failing().count())
        })?;
        let mut counts = BTreeMap::<_, u32>::new();
        for (service, docker) in &all {
            for it in docker.containers().into_iter().flatten() {
                let labels = [("service", service.as_str()), ("container", &it.name), ("state", &it.state)];
                *counts.entry(labels).or_default() += 1;
            }
        }
        let help = "Containers of each name and state.";
        let mut family =
            out.0.encode_descriptor("sustain_service_containers", help, None, MetricType::Gauge)?;
        counts.iter().try_for_each(|(labels, count)| family.encode_family(labels)?.encode_gauge(count))
    }

    fn encode_usage(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let Some(usage) = &self.usage else { return Ok(()) };
        let help = "Memory of the daemon and its services.";
        out.node("sustain_memory_bytes", help, Some(saturating(usage.memory_bytes)))?;
        let help = "Space of the store and the run directory.";
        out.node("sustain_disk_bytes", help, Some(saturating(usage.disk_bytes)))?;
        out.node(
            "sustain_disk_free_bytes",
            "Space that is left for the store.",
            usage.disk_free_bytes.map(saturating),
        )?;
        let all: Vec<_> = usage.services.iter().collect();
        let help = "Memory of the VM or the hot standby on this node.";
        out.services("sustain_service_memory_bytes", help, &all, |it| Some(saturating(it.memory_bytes)))?;
        let help = "Space of the snapshots and the working files on this node.";
        out.services("sustain_service_disk_bytes", help, &all, |it| Some(saturating(it.disk_bytes())))?;
        let help = "Part of that space which only older snapshots need.";
        out.services("sustain_service_history_bytes", help, &all, |it| {
            Some(saturating(it.space.history_bytes))
        })
    }

    fn encode_archive(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let archived = self.node.archive.iter().flat_map(|archive| &archive.services);
        let all: Vec<_> = archived.map(|it| (&it.service, it)).collect();
        let help = "Time since the archive last had the newest snapshot.";
        out.services("sustain_archive_age_seconds", help, &all, |it| Some(it.age_ms? as f64 / 1e3))?;
        let help = "Whether the archive is damaged, or has been outdated or failing for too long.";
        out.services("sustain_archive_stale", help, &all, |it| Some(u32::from(it.is_stale)))?;
        let help = "Whether another cluster archives the same service there.";
        out.services("sustain_archive_shared", help, &all, |it| Some(u32::from(it.rival.is_some())))?;
        let all: Vec<_> = self.node.archive.iter().flat_map(|archive| &archive.drills).collect();
        let help = "Whether the last drill of the archive here passed.";
        out.services("sustain_archive_drill_passed", help, &all, |it| Some(u32::from(it.failure.is_none())))?;
        let help = "Time since a drill of the archive last passed here.";
        out.services("sustain_archive_drill_age_seconds", help, &all, |it| {
            Some(self.now_ms.saturating_sub(it.passed_ms?) as f64 / 1e3)
        })
    }

    fn encode_logs(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let all: Vec<_> = self.node.services.iter().map(|it| (it.name(), &it.status)).collect();
        out.services(
            "sustain_service_synchronous",
            "Whether output waits for the replication of memory and disk.",
            &all,
            |status| Some(u32::from(status.durability == DurabilityMode::Sync && !status.disk_only)),
        )?;
        let all: Vec<_> =
            all.iter().filter_map(|(service, status)| Some((*service, status.log.as_ref()?))).collect();
        out.services("sustain_service_log_last_index", "Index of the log's last entry.", &all, |log| {
            Some(saturating(log.last_index))
        })?;
        let help = "Index of the last entry that a majority of the voters has synced.";
        out.services("sustain_service_log_committed_index", help, &all, |log| {
            Some(saturating(log.committed_index))
        })?;
        out.services("sustain_service_log_voters", "Voters of the log.", &all, |log| Some(log.voters.len()))?;
        out.services("sustain_service_log_voters_connected", "Voters that follow the log.", &all, |log| {
            Some(log.voters.iter().filter(|voter| voter.connected).count())
        })?;
        let help = "Output that waits for a commit, or for its client.";
        out.services("sustain_service_held_output_bytes", help, &all, |log| {
            Some(saturating(log.held_bytes))
        })?;
        let help = "Median guest pause of recent checkpoints.";
        out.services("sustain_service_checkpoint_pause_seconds", help, &all, |log| {
            Some(log.pause_ms? / 1e3)
        })?;
        let help = "Median time in which this node appends and syncs entries.";
        out.services("sustain_service_log_sync_seconds", help, &all, |log| Some(log.sync_ms? / 1e3))?;
        let help = "Checkpoints taken on this node.";
        out.counters("sustain_service_checkpoints_total", help, &all, |log| log.checkpoints)?;
        let help = "Bytes of those checkpoints, which each voter receives.";
        out.counters("sustain_service_checkpoint_bytes_total", help, &all, |log| log.checkpoint_bytes)
    }

    fn encode_throttles(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let services = self.node.services.iter().map(|service| &service.status);
        let synchronous: Vec<_> = services.filter(|status| status.durability.has_log()).collect();
        let help = "1 for the reason why the guest is slowed down.";
        let mut family =
            out.0.encode_descriptor("sustain_service_throttled", help, None, MetricType::Gauge)?;
        for status in &synchronous {
            for cause in ThrottleCause::ALL {
                let labels = [("service", status.service.as_str()), ("cause", cause.as_str())];
                family.encode_family(&labels)?.encode_gauge(&u32::from(status.throttle == Some(cause)))?;
            }
        }
        let logs: Vec<_> =
            synchronous.iter().filter_map(|status| Some((&status.service, status.log.as_ref()?))).collect();
        let help = "Changes of the guest that await their commit.";
        out.services("sustain_service_log_backlog_bytes", help, &logs, |log| {
            log.backlog_bytes.map(saturating)
        })?;
        let help = "Time for which this node has slowed the guest down.";
        out.counters("sustain_service_throttled_seconds_total", help, &logs, |log| log.throttled_ms / 1_000)
    }

    fn encode_costs(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let help = "Bytes that this node has sent to other nodes, with headers and retransmissions.";
        let mut sent =
            out.0.encode_descriptor("sustain_sent_bytes_total", help, None, MetricType::Counter)?;
        sent.encode_gauge(&saturating(self.sent_bytes))?;
        let all: Vec<_> = self.costs.iter().collect();
        let help = "Mean time for which output has waited for a commit in the last minute.";
        out.services("sustain_service_added_delay_seconds", help, &all, |cost| {
            Some(cost.added_delay_ms? as f64 / 1e3)
        })?;
        let help = "Share of the last minute for which the guest was paused or suspended.";
        out.services("sustain_service_guest_held_ratio", help, &all, |cost| {
            Some(cost.held_percent as f64 / 1e2)
        })?;
        let help =
            "1 if the cost is high. Disk mode is cheaper, but its failover loses memory and unsynced writes.";
        out.services("sustain_service_disk_mode_advised", help, &all, |cost| {
            Some(u32::from(cost.advice.is_some()))
        })
    }

    fn encode_pace(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let all: Vec<_> = self.node.services.iter().map(|it| (it.name(), &it.status)).collect();
        let help = "Current time between snapshots.";
        out.services("sustain_service_snapshot_interval_seconds", help, &all, |status| {
            Some(status.pace?.interval_ms as f64 / 1e3)
        })?;
        let (name, help) =
            ("sustain_service_interval_stretched", "1 for the reason why that exceeds the interval.");
        let mut family = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (service, pace) in all.iter().filter_map(|(service, status)| Some((service, status.pace?))) {
            for cause in PaceCause::ALL {
                let labels = [("service", service.as_str()), ("cause", cause.as_str())];
                family.encode_family(&labels)?.encode_gauge(&u32::from(pace.cause == Some(cause)))?;
            }
        }
        Ok(())
    }

    fn encode_transfers(&self, out: &mut Gauges<'_>) -> fmt::Result {
        // The slowest node of each service.
        let mut all: Vec<(&ServiceName, &Transfer)> =
            self.node.transfers.iter().map(|it| (&it.service, it)).collect();
        let missing = |transfer: &Transfer| transfer.bytes_total.saturating_sub(transfer.bytes_done);
        all.sort_by_key(|(service, transfer)| (*service, std::cmp::Reverse(missing(transfer))));
        all.dedup_by_key(|(service, _)| *service);
        let help = "Bytes that the node furthest behind has yet to receive in a large transfer.";
        out.services("sustain_service_transfer_remaining_bytes", help, &all, |it| {
            Some(saturating(missing(it)))
        })?;
        let help = "Time that this takes at its current rate.";
        out.services("sustain_service_transfer_remaining_seconds", help, &all, |it| {
            Some(it.remaining_ms? as f64 / 1e3)
        })
    }

    fn encode_latencies(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut encode = |name, help, pick: fn(&Latencies) -> &Histogram| {
            let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
            self.service_health.iter().try_for_each(|service_health| {
                pick(&service_health.latencies)
                    .encode(family.encode_family(&[("service", service_health.service.as_str())])?)
            })
        };
        let help = "Guest pause of each snapshot taken on this node.";
        encode("sustain_service_snapshot_pause_seconds", help, |all| &all.pause)?;
        let help = "Time from the start of each snapshot on this node to its commit.";
        encode("sustain_service_snapshot_duration_seconds", help, |all| &all.snapshot)?;
        let help = "Time from the start of each snapshot on this node until it is durable.";
        encode("sustain_service_durability_delay_seconds", help, |all| &all.durability)?;
        let help = "Time from the last heartbeat of a failed primary until the service runs on this node.";
        encode("sustain_service_failover_duration_seconds", help, |all| &all.failover)
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Gauges(encoder);
        self.encode_node(&mut out)?;
        self.encode_services(&mut out)?;
        self.encode_safety(&mut out)?;
        self.encode_containers(&mut out)?;
        self.encode_pace(&mut out)?;
        self.encode_transfers(&mut out)?;
        self.encode_usage(&mut out)?;
        self.encode_archive(&mut out)?;
        self.encode_logs(&mut out)?;
        self.encode_throttles(&mut out)?;
        self.encode_costs(&mut out)?;
        self.encode_latencies(&mut out.0)
    }
}

/// The encoder rejects values above `i64::MAX`, which would fail the entire response. Peers supply sequence numbers.
fn saturating(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Writes gauges, omitting the samples whose value is `None`. Integer types are written without a decimal point.
struct Gauges<'a>(DescriptorEncoder<'a>);

impl Gauges<'_> {
    fn node(&mut self, name: &str, help: &str, value: Option<impl EncodeGaugeValue>) -> fmt::Result {
        let Some(value) = value else { return Ok(()) };
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Writes one sample per service, with the label `service`.
    fn services<T, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        services: &[(&ServiceName, &T)],
        value: impl Fn(&T) -> Option<V>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (service, state) in services {
            if let Some(value) = value(state) {
                family.encode_family(&[("service", service.as_str())])?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }

    /// The same for a counter, whose name ends in `_total`.
    fn counters<T>(
        &mut self,
        name: &str,
        help: &str,
        services: &[(&ServiceName, &T)],
        value: impl Fn(&T) -> u64,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        services.iter().try_for_each(|(service, state)| {
            family.encode_family(&[("service", service.as_str())])?.encode_gauge(&saturating(value(state)))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use sustain_gossip::ReplicationStatus;
    use sustain_proto::{NodeId, SnapshotId};

    use super::*;

    /// A node that is the primary of `mail`, and a standby of `wiki` that knows nothing about it yet.
    fn scrape() -> Scrape {
        let id = NodeId::from_bytes([1; 32]);
        let drill = json!({
            "at_ms": 1_000, "snapshot": SnapshotId::from_bytes([2; 32]), "seq": 1, "age_ms": 0, "bytes_fetched": 0,
            "gather_ms": 0, "restore_ms": 0,
        });
        let mail = json!({
            "service": "mail", "role": "server", "server": id, "running_seq": u64::MAX, "durable_seq": 7,
            "durable_survives": 1, "pause_ms_median": 12.5, "snapshots_taken": 8, "snapshots_held": 8, "drill": drill,
            "standbys": [{ "id": id, "node": "b" }, { "id": id, "node": "c", "obstacle": "no key" }],
            "pace": { "interval_ms": 2_500, "cause": "disk" },
            "site": {
                "domain": "home", "is_only_site": false, "is_required": true, "is_cut_off": false,
                "newest_survives": false, "durable_survives": true,
            },
        });
        let wiki =
            json!({ "service": "wiki", "role": "candidate", "snapshots_taken": 0, "snapshots_held": 0 });
        let transfer = |done: u64, ms: u64| {
            json!({
                "service": "mail", "node": "b", "bytes_done": done, "bytes_total": 100, "bytes_per_second": 10,
                "remaining_ms": ms,
            })
        };
        let node = json!({
            "cluster": "home", "name": "a", "id": id, "address": "192.0.2.1:7411", "version": "0", "pid": 1,
            "peers": [], "problems": ["wiki: there is no primary"], "services": [mail, wiki],
            "transfers": [transfer(90, 1_000), transfer(25, 7_500)],
        });
        let mut node: NodeReport = serde_json::from_value(node).unwrap();
        node.keeping =
            Some(ReplicationStatus { margin: -2, missing_parts: 3, ..ReplicationStatus::default() });
        Scrape {
            node,
            service_health: Vec::new(),
            costs: BTreeMap::new(),
            usage: None,
            sent_bytes: 7,
            now_ms: 3_500,
        }
    }

    #[test]
    fn every_series_keeps_its_name_label_and_type() {
        let text = scrape().render().unwrap();
        let mut family = "";
        let mut has_type = false;
        let mut samples = Vec::new();
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                family = help.split_once(' ').unwrap().0;
                let kind = if family.ends_with("_total") { "counter" } else { "gauge" };
                has_type = lines.next().unwrap() == format!("# TYPE {family} {kind}");
            } else {
                assert_eq!(line.split(['{', ' ']).next(), Some(family), "{line} is outside its family");
                assert!(has_type, "{line}");
                samples.push(line);
            }
        }
        let expected = [
            "sustain_peers 0",
            "sustain_peers_reachable 0",
            "sustain_keeping_margin -2",
            "sustain_keeping_missing_parts 3",
            "sustain_keeping_unavailable_parts 0",
            "sustain_bad_packs 0",
            "sustain_problems 1",
            r#"sustain_service_is_server{service="mail"} 1"#,
            r#"sustain_service_is_server{service="wiki"} 0"#,
            r#"sustain_service_has_server{service="mail"} 1"#,
            r#"sustain_service_has_server{service="wiki"} 0"#,
            r#"sustain_service_problem{service="mail"} 0"#,
            r#"sustain_service_problem{service="wiki"} 0"#,
            r#"sustain_service_running_seq{service="mail"} 9223372036854775807"#,
            r#"sustain_service_durable_seq{service="mail"} 7"#,
            r#"sustain_service_durable_survives{service="mail"} 1"#,
            r#"sustain_service_pause_seconds{service="mail"} 0.0125"#,
            r#"sustain_service_drill_passed{service="mail"} 1"#,
            r#"sustain_service_drill_age_seconds{service="mail"} 2.5"#,
            r#"sustain_service_conflicts{service="mail"} 0"#,
            r#"sustain_service_conflicts{service="wiki"} 0"#,
            r#"sustain_service_survives_site_loss{service="mail"} 1"#,
            r#"sustain_service_standbys_ready{service="mail"} 1"#,
            r#"sustain_service_standbys_ready{service="wiki"} 0"#,
            r#"sustain_service_snapshot_interval_seconds{service="mail"} 2.5"#,
            r#"sustain_service_interval_stretched{service="mail",cause="idle"} 0"#,
            r#"sustain_service_interval_stretched{service="mail",cause="cpu"} 0"#,
            r#"sustain_service_interval_stretched{service="mail",cause="disk"} 1"#,
            r#"sustain_service_interval_stretched{service="mail",cause="replication"} 0"#,
            r#"sustain_service_transfer_remaining_bytes{service="mail"} 75"#,
            r#"sustain_service_transfer_remaining_seconds{service="mail"} 7.5"#,
            r#"sustain_service_synchronous{service="mail"} 0"#,
            r#"sustain_service_synchronous{service="wiki"} 0"#,
            "sustain_sent_bytes_total 7",
        ];
        assert_eq!(samples, expected);
        assert!(text.ends_with('\n'));
    }

    #[test]
    fn the_primary_of_a_synchronous_service_reports_its_log() {
        let mut scrape = scrape();
        let voter = |connected: bool| json!({ "name": "a", "connected": connected, "index": 9 });
        let log = json!({
            "last_index": 9, "committed_index": 8, "voters": [voter(true), voter(true), voter(false)],
            "held_bytes": 70, "checkpoints": 6, "checkpoint_bytes": 5_000, "pause_ms": 4.0, "sync_ms": 0.5,
        });
        let mail = &mut scrape.node.services[0].status;
        (mail.durability, mail.log) = (DurabilityMode::Sync, serde_json::from_value(log).unwrap());
        let text = scrape.render().unwrap();
        for (name, kind, value) in [
            ("synchronous", "gauge", "1"),
            ("log_last_index", "gauge", "9"),
            ("log_committed_index", "gauge", "8"),
            ("log_voters", "gauge", "3"),
            ("log_voters_connected", "gauge", "2"),
            ("held_output_bytes", "gauge", "70"),
            ("checkpoint_pause_seconds", "gauge", "0.004"),
            ("log_sync_seconds", "gauge", "0.0005"),
            ("checkpoints_total", "counter", "6"),
            ("checkpoint_bytes_total", "counter", "5000"),
        ] {
            let name = format!("sustain_service_{name}");
            let lines = format!("# TYPE {name} {kind}\n{name}{{service=\"mail\"}} {value}\n");
            assert!(text.contains(&lines), "{lines}{text}");
        }
    }

    #[test]
    fn unknown_node_values_are_omitted() {
        let mut scrape = scrape();
        (scrape.node.keeping, scrape.node.problems) = (None, None);
        let text = scrape.render().unwrap();
        assert!(!text.contains("sustain_keeping") && !text.contains("sustain_problems"), "{text}");
    }
}
