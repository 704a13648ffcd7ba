# Example Prometheus alert rules for one cluster whose nodes are scraped as the job "sustain". Every node reports on
# every service, so the rules aggregate by service. `promtool test rules alerts-test.yml` tests them.
groups:
  - name: sustain
    rules:
      - alert: SustainServiceDown
        # No node has a verdict under which the service runs or is stopped on purpose.
        expr: sum by (job, service) (sustain_service_safety{state=~"safe|conflict|at-risk|stopped"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} serves no clients. The status page gives the cause."

      - alert: SustainClusterDown
        # No node answers, or only nodes that run none of the services, such as a witness.
        expr: >
          max by (job) (up{job="sustain"}) == 0
          or (min by (job) (up{job="sustain"}) == 0
            and on (job) last_over_time(sustain_service_safety[7d])
            unless on (job) sustain_service_safety)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node that can run a service answers. Check their power and the network."

      - alert: SustainServiceAtRisk
        expr: max by (job, service) (sustain_service_safety{state="at-risk"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has too little protection, or a failing container or probe."

      - alert: SustainTwoPrimaries
        expr: sum by (job, service) (sustain_service_is_server) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has {{ $value }} primaries. Restore the network between them."

      - alert: SustainConflict
        expr: max by (job, service) (sustain_service_conflicts) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} lacks writes of another branch. Run snapctl resolve."

      - alert: SustainFailover
        expr: sum by (job, service) (increase(sustain_service_failover_duration_seconds_count[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has failed over in the last 15 minutes."

      - alert: SustainReplicationLag
        # Keep the threshold well above the longest snapshot interval of your services.
        expr: max by (job, service) (sustain_service_replication_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A failover of {{ $labels.service }} would lose {{ $value | humanizeDuration }} of work."

      - alert: SustainLongPauses
        expr: >
          histogram_quantile(0.95,
            sum by (job, service, le) (rate(sustain_service_snapshot_pause_seconds_bucket[10m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the snapshots of {{ $labels.service }} pause the guest for over 250 ms."

      - alert: SustainDrillFailed
        expr: sustain_service_drill_passed == 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not restore {{ $labels.service }} in its last drill."

      - alert: SustainNodeDown
        expr: up{job="sustain"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."

      - alert: SustainPeersUnreachable
        expr: max by (job) (sustain_peers - sustain_peers_reachable) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node cannot reach {{ $value }} of its peers."

      - alert: SustainDamagedData
        # A node repairs damaged packs from its peers, so only lasting damage needs attention.
        expr: sustain_bad_packs + sustain_keeping_unavailable_parts > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged or missing data that no peer has replaced."

      - alert: SustainArchiveStale
        expr: max by (job, service) (sustain_archive_stale) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.service }} is stale. snapctl status shows the cause."

      - alert: SustainProblem
        expr: max by (job) (sustain_problems) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A problem has lasted for 30 minutes. snapctl status --check names it."
