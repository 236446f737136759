# The rules expect the job name `paxoskv`. If one Prometheus scrapes several clusters, give the targets of each a `cluster`
# label. Every node reports the findings about all members, so rules on findings aggregate to one alert per fault.
groups:
  - name: paxoskv
    rules:
      - alert: PaxoskvNodeDown
        expr: up{job="paxoskv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped.'
      # A node that is back within a minute never fires the rule above, and may not even miss a scrape.
      # `paxoskv host` restarts a node only after a failure, so fewer of those restarts suffice, and it also counts those
      # between two scrapes. Its counter starts again with the service, and `increase` would extrapolate.
      - alert: PaxoskvNodeRestarting
        expr: >
          last_over_time(paxoskv_restarts_total[1h]) - min_over_time(paxoskv_restarts_total[1h]) > 2
          or changes(process_start_time_seconds{job="paxoskv"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has restarted {{ $value }} times within an hour.'
      - alert: PaxoskvClusterDown
        expr: max by (job, cluster) (up{job="paxoskv"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No node can be scraped.'
      # A target that leaves service discovery has no `up` series, so the rules above cannot see it. Among several
      # clusters, one counts as missing for a day after its last scrape. Silence the alert when you retire a cluster.
      - alert: PaxoskvAllTargetsMissing
        expr: >
          absent(up{job="paxoskv"})
          or (
            (group by (job, cluster) (last_over_time(up{job="paxoskv", cluster!=""}[1d])) unless on (job, cluster) up)
            and on (job) up
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Service discovery finds no node, so the other alerts cannot fire.'
      - alert: PaxoskvTargetsMissing
        expr: max by (job, cluster) (paxoskv_members) - count by (job, cluster) (up{job="paxoskv"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Service discovery lacks {{ $value }} of the members.'
      - alert: PaxoskvNoQuorum
        expr: paxoskv_tolerated_failures < 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} cannot reach a quorum for every slot.'
      - alert: PaxoskvNoFaultTolerance
        expr: paxoskv_tolerated_failures == 0 and paxoskv_members > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} would lose its quorum if one more node failed.'
      - alert: PaxoskvPeerUnreachable
        expr: paxoskv_peer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot reach node {{ $labels.peer }}.'
      # An idle node reports the state `full` only after its next write, so also test the space, as the finding does.
      - alert: PaxoskvDiskFailing
        expr: >
          paxoskv_disk_state{state!="ok"} == 1
          or ignoring (state) label_replace(paxoskv_disk_available_bytes < 4 * 2^20, "state", "full", "", "")
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not vote because its disk state is "{{ $labels.state }}".'
      # The same condition as the finding `disk-low`.
      - alert: PaxoskvDiskAlmostFull
        expr: >
          paxoskv_disk_available_bytes / paxoskv_disk_size_bytes < 0.1
          and paxoskv_disk_available_bytes < 20 * 2^30
          unless ignoring (state) paxoskv_disk_state{state="full"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has less than 10% and less than 20 GiB of its disk free.'
      - alert: PaxoskvSlowCommits
        expr: histogram_quantile(0.99, rate(paxoskv_commit_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The p99 commit latency of {{ $labels.instance }} exceeds 250 ms.'
      - alert: PaxoskvSlowRequests
        expr: histogram_quantile(0.99, sum without (operation) (rate(paxoskv_request_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The p99 request latency of {{ $labels.instance }} exceeds one second.'
      - alert: PaxoskvRequestsFailing
        expr: >
          sum without (operation, result) (rate(paxoskv_requests_total{result=~"overloaded|unavailable|outcome-unknown"}[5m]))
          / sum without (operation, result) (rate(paxoskv_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'More than 1% of the requests to {{ $labels.instance }} fail.'
      - alert: PaxoskvOverloaded
        expr: group by (job, cluster, member) (paxoskv_finding{kind="node-overloaded"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.member }} refuses requests, because more arrive than the cluster can serve.'
      - alert: PaxoskvMoveStalled
        expr: paxoskv_move_progress_ratio < 1 and changes(paxoskv_move_progress_ratio[10m]) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is making no progress in the current move.'
      - alert: PaxoskvClockWrong
        expr: abs(paxoskv_clock_offset_seconds) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clock of {{ $labels.instance }} is more than 2 s from the cluster time.'
      # Without a quorum, the cause is the missing nodes and not the clocks.
      - alert: PaxoskvTimeUnknown
        expr: paxoskv_time_known == 0 unless paxoskv_tolerated_failures < 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not know the time, and refuses writes with a TTL.'
      - alert: PaxoskvFrequentElections
        expr: changes(paxoskv_raft_term[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has seen more than four Raft elections in 15 minutes.'
      # A short-lived certificate counts only in the last quarter of its lifetime. Releases up to 0.4.0 lack that metric.
      - alert: PaxoskvCertificateExpiring
        expr: >
          0 < paxoskv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless paxoskv_certificate_warning_timestamp_seconds >= time()
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} or its CA expires in {{ $value | humanizeDuration }}.'
      # A scrape over TLS fails once the certificate has expired, so the last known date counts while the target is down.
      - alert: PaxoskvCertificateExpired
        expr: >
          paxoskv_certificate_expiry_timestamp_seconds <= time()
          or (last_over_time(paxoskv_certificate_expiry_timestamp_seconds[1d]) <= time() and up == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} or its CA has expired, so new connections fail.'
      - alert: PaxoskvCertificateRejected
        expr: group by (job, cluster, member) (paxoskv_finding{kind="certificate-rejected"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.member }} has rejected its certificate files, and would fail after a restart.'
      - alert: PaxoskvConnectionsHigh
        expr: group by (job, cluster, member) (paxoskv_finding{kind="connections-high"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.member }} uses at least 90% of its client connections.'
      - alert: PaxoskvDiskDamaged
        expr: group by (job, cluster, member) (paxoskv_finding{kind="disk-damaged"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.member }} has repaired damaged files, or has rejoined after damage. Check its disk.'
      - alert: PaxoskvNodeIdsLow
        expr: group by (job, cluster) (paxoskv_finding{kind="node-ids-low"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Too few node ids remain to replace every member. Run `paxoskv health` for the remedy.'
      - alert: PaxoskvStopWaiting
        expr: group by (job, cluster, member) (paxoskv_finding{kind="stop-waiting"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.member }} has waited for 15 minutes until it is safe to stop, so a rollout or drain is stuck.'
      # The metric is also 1 while a restore runs. Raise `for` if yours take longer.
      - alert: PaxoskvRestoreUnfinished
        expr: max by (job, cluster) (paxoskv_restore_unfinished) == 1
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: 'A restore has been unfinished for 30 minutes, so keys are missing.'
      # Leaves out the kinds that have a rule of their own above.
      - alert: PaxoskvCriticalFinding
        expr: >
          group by (job, cluster, kind, member) (paxoskv_finding{
            severity="critical", kind!~"no-quorum|disk-full|disk-hangs|time-unknown|certificate-expired|restore-unfinished"
          })
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Critical finding {{ $labels.kind }}{{ with $labels.member }} on node {{ . }}{{ end }}. Run `paxoskv health` for the remedy.'
      # A fault that comes and goes starts its rule's `for` again each time, so that rule may never fire. Prometheus keeps
      # each start in ALERTS_FOR_STATE, and this rule fires at the fifth in an hour, with the severity of that rule.
      # Three conditions also start at each planned restart of any node, so for those, the restarts are subtracted.
      - alert: PaxoskvRecurringFault
        expr: >
          label_replace(
            changes(ALERTS_FOR_STATE{alertname=~"Paxoskv.+", alertname!="PaxoskvRecurringFault"}[1h]) + 1 >= 5
            unless
            changes(ALERTS_FOR_STATE{alertname=~"Paxoskv(NoFaultTolerance|TargetsMissing|CriticalFinding)", kind=~"|no-leader"}[1h]) + 1
              - on (job, cluster) group_left () (
                sum by (job, cluster) (changes(process_start_time_seconds{job="paxoskv"}[1h]) + 1)
                - max by (job, cluster) (max_over_time(paxoskv_members[1h]))
              ) < 5,
            "rule", "$1", "alertname", "(.*)"
          )
        annotations:
          summary: 'The condition of {{ $labels.rule }} has begun {{ $value }} times in an hour{{ with $labels.instance }} on {{ . }}{{ end }}.'
