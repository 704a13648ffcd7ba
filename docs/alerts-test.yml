# Tests of alerts.yml, for `promtool test rules`.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a service is down only if no node sees it running or stopped
    interval: 1m
    input_series:
      - series: sustain_service_safety{job="sustain", instance="a", service="mail", state="safe"}
        values: 1x2 0x20
      - series: sustain_service_safety{job="sustain", instance="b", service="mail", state="safe"}
        values: 1x5 0x17
      - series: sustain_service_safety{job="sustain", instance="b", service="mail", state="stopped"}
        values: 0x5 1x4 0x12
      - series: sustain_service_safety{job="sustain", instance="b", service="mail", state="down"}
        values: 0x10 1x12
    alert_rule_test:
      - {eval_time: 5m, alertname: SustainServiceDown, exp_alerts: []}
      - {eval_time: 10m, alertname: SustainServiceDown, exp_alerts: []}
      - eval_time: 13m
        alertname: SustainServiceDown
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: critical}
            exp_annotations: {summary: "mail serves no clients. The status page gives the cause."}

  - name: one PC fails, then the other, and then the witness
    interval: 1m
    input_series:
      - series: up{job="sustain", instance="a"}
        values: 1x2 0x27
      - series: up{job="sustain", instance="b"}
        values: 1x10 0x19
      - series: up{job="sustain", instance="witness"}
        values: 1x20 0x9
      - series: sustain_service_safety{job="sustain", instance="b", service="mail", state="at-risk"}
        values: 1x10 stale
    alert_rule_test:
      - {eval_time: 10m, alertname: SustainClusterDown, exp_alerts: []}
      - eval_time: 14m
        alertname: SustainClusterDown
        exp_alerts: &cluster_down
          - exp_labels: {job: sustain, severity: critical}
            exp_annotations: {summary: "No node that can run a service answers. Check their power and the network."}
      - {eval_time: 22m, alertname: SustainClusterDown, exp_alerts: *cluster_down}

  - name: a cluster without services is down only if no node answers
    interval: 1m
    input_series:
      - series: up{job="sustain", instance="a"}
        values: 0x20
      - series: up{job="sustain", instance="b"}
        values: 1x10 0x9
    alert_rule_test:
      - {eval_time: 10m, alertname: SustainClusterDown, exp_alerts: []}
      - {eval_time: 14m, alertname: SustainClusterDown, exp_alerts: *cluster_down}

  - name: a partition, and the conflict that it leaves
    interval: 1m
    input_series:
      - series: sustain_service_safety{job="sustain", instance="a", service="mail", state="at-risk"}
        values: 0 1x5 0x9
      - series: sustain_service_is_server{job="sustain", instance="a", service="mail"}
        values: 1x6 0x9
      - series: sustain_service_is_server{job="sustain", instance="b", service="mail"}
        values: 0 1x15
      - series: sustain_service_conflicts{job="sustain", instance="b", service="mail"}
        values: 0x6 1x9
      - series: sustain_service_failover_duration_seconds_count{job="sustain", instance="b", service="mail"}
        values: 0 1x30
      - series: sustain_peers{job="sustain", instance="a"}
        values: 2x15
      - series: sustain_peers_reachable{job="sustain", instance="a"}
        values: 2 0x5 2x9
    alert_rule_test:
      - {eval_time: 1m, alertname: SustainServiceAtRisk, exp_alerts: []}
      - eval_time: 4m
        alertname: SustainServiceAtRisk
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: critical}
            exp_annotations: {summary: "mail has too little protection, or a failing container or probe."}
      - eval_time: 4m
        alertname: SustainTwoPrimaries
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: critical}
            exp_annotations: {summary: "mail has 2 primaries. Restore the network between them."}
      - eval_time: 4m
        alertname: SustainFailover
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: warning}
            exp_annotations: {summary: "mail has failed over in the last 15 minutes."}
      - {eval_time: 4m, alertname: SustainConflict, exp_alerts: []}
      - eval_time: 6m
        alertname: SustainPeersUnreachable
        exp_alerts:
          - exp_labels: {job: sustain, severity: warning}
            exp_annotations: {summary: "A node cannot reach 2 of its peers."}
      - {eval_time: 9m, alertname: SustainTwoPrimaries, exp_alerts: []}
      - eval_time: 9m
        alertname: SustainConflict
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: critical}
            exp_annotations: {summary: "mail lacks writes of another branch. Run snapctl resolve."}
      - {eval_time: 20m, alertname: SustainFailover, exp_alerts: []}

  - name: slow snapshots
    interval: 1m
    input_series:
      - series: sustain_service_replication_lag_seconds{job="sustain", instance="a", service="mail"}
        values: 1x9 90x20
      - series: sustain_service_snapshot_pause_seconds_bucket{job="sustain", instance="a", service="mail", le="0.25"}
        values: 0+60x10 650+50x20
      - series: sustain_service_snapshot_pause_seconds_bucket{job="sustain", instance="a", service="mail", le="0.5"}
        values: 0+60x31
      - series: sustain_service_snapshot_pause_seconds_bucket{job="sustain", instance="a", service="mail", le="+Inf"}
        values: 0+60x31
    alert_rule_test:
      - {eval_time: 12m, alertname: SustainReplicationLag, exp_alerts: []}
      - {eval_time: 12m, alertname: SustainLongPauses, exp_alerts: []}
      - eval_time: 30m
        alertname: SustainReplicationLag
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: warning}
            exp_annotations: {summary: "A failover of mail would lose 1m 30s of work."}
      - eval_time: 30m
        alertname: SustainLongPauses
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: warning}
            exp_annotations: {summary: "More than 5% of the snapshots of mail pause the guest for over 250 ms."}

  - name: a failing node
    interval: 1m
    input_series:
      - series: sustain_service_drill_passed{job="sustain", instance="a", service="mail"}
        values: 1 0x40
      - series: sustain_bad_packs{job="sustain", instance="a"}
        values: 0 1x40
      - series: sustain_keeping_unavailable_parts{job="sustain", instance="a"}
        values: 0x41
      - series: sustain_problems{job="sustain", instance="a"}
        values: 0 1x40
      - series: sustain_archive_stale{job="sustain", instance="a", service="mail"}
        values: 0 1x40
      - series: up{job="sustain", instance="b"}
        values: 1 0x40
    alert_rule_test:
      - {eval_time: 0m, alertname: SustainDrillFailed, exp_alerts: []}
      - {eval_time: 2m, alertname: SustainNodeDown, exp_alerts: []}
      - {eval_time: 10m, alertname: SustainDamagedData, exp_alerts: []}
      - {eval_time: 10m, alertname: SustainProblem, exp_alerts: []}
      - eval_time: 35m
        alertname: SustainDrillFailed
        exp_alerts:
          - exp_labels: {job: sustain, instance: a, service: mail, severity: warning}
            exp_annotations: {summary: "a could not restore mail in its last drill."}
      - eval_time: 35m
        alertname: SustainNodeDown
        exp_alerts:
          - exp_labels: {job: sustain, instance: b, severity: warning}
            exp_annotations: {summary: "b does not answer."}
      - eval_time: 35m
        alertname: SustainDamagedData
        exp_alerts:
          - exp_labels: {job: sustain, instance: a, severity: warning}
            exp_annotations: {summary: "a has damaged or missing data that no peer has replaced."}
      - eval_time: 35m
        alertname: SustainProblem
        exp_alerts:
          - exp_labels: {job: sustain, severity: warning}
            exp_annotations: {summary: "A problem has lasted for 30 minutes. snapctl status --check names it."}
      - {eval_time: 2m, alertname: SustainArchiveStale, exp_alerts: []}
      - eval_time: 35m
        alertname: SustainArchiveStale
        exp_alerts:
          - exp_labels: {job: sustain, service: mail, severity: warning}
            exp_annotations: {summary: "The archive of mail is stale. snapctl status shows the cause."}
