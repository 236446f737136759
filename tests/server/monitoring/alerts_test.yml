# For `promtool test rules`. An alert about one node must fire for instance a and not for instance b.
# test_alerts.py runs this, and also checks which alerts fire together for a whole cluster.
rule_files: [../../../deploy/prometheus/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv",instance="a"}', values: '0+0x40'}
      - {series: 'up{job="paxoskv",instance="b"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvNodeDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a cannot be scraped.'}
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv",instance="a"}', values: '0+0x40'}
      - {series: 'up{job="paxoskv",instance="b"}', values: '0+0x40'}
    alert_rule_test:
      - alertname: PaxoskvClusterDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, severity: critical}
            exp_annotations: {summary: 'No node can be scraped.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="a"}', values: '-1+0x40'}
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="b"}', values: '0+0x40'}
    alert_rule_test:
      - alertname: PaxoskvNoQuorum
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical}
            exp_annotations: {summary: 'a cannot reach a quorum for every slot.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="a"}', values: '0+0x40'}
      - {series: 'paxoskv_members{job="paxoskv",instance="a"}', values: '3+0x40'}
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="b"}', values: '0+0x40'}
      - {series: 'paxoskv_members{job="paxoskv",instance="b"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvNoFaultTolerance
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a would lose its quorum if one more node failed.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_peer_up{job="paxoskv",instance="a",peer="2"}', values: '0+0x40'}
      - {series: 'paxoskv_peer_up{job="paxoskv",instance="b",peer="2"}', values: '1+0x36 0+0x3'}
    alert_rule_test:
      - alertname: PaxoskvPeerUnreachable
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning, peer: "2"}
            exp_annotations: {summary: 'a cannot reach node 2.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_disk_state{job="paxoskv",instance="a",state="full"}', values: '1+0x40'}
      - {series: 'paxoskv_disk_state{job="paxoskv",instance="a",state="ok"}', values: '0+0x40'}
      - {series: 'paxoskv_disk_state{job="paxoskv",instance="b",state="full"}', values: '0+0x40'}
      - {series: 'paxoskv_disk_state{job="paxoskv",instance="b",state="ok"}', values: '1+0x40'}
      - {series: 'paxoskv_disk_state{job="paxoskv",instance="idle",state="ok"}', values: '1+0x40'}
      - {series: 'paxoskv_disk_available_bytes{job="paxoskv",instance="idle"}', values: '0+0x40'}
    alert_rule_test:
      - alertname: PaxoskvDiskFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical, state: full}
            exp_annotations: {summary: 'a does not vote because its disk state is "full".'}
          - exp_labels: {job: paxoskv, instance: idle, severity: critical, state: full}
            exp_annotations: {summary: 'idle does not vote because its disk state is "full".'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_disk_available_bytes{job="paxoskv",instance="a"}', values: '5+0x40'}
      - {series: 'paxoskv_disk_size_bytes{job="paxoskv",instance="a"}', values: '100+0x40'}
      - {series: 'paxoskv_disk_available_bytes{job="paxoskv",instance="b"}', values: '20+0x40'}
      - {series: 'paxoskv_disk_size_bytes{job="paxoskv",instance="b"}', values: '100+0x40'}
    alert_rule_test:
      - alertname: PaxoskvDiskAlmostFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a has less than 10% and less than 20 GiB of its disk free.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="a",le="0.25"}', values: '0+1x40'}
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="a",le="5.0"}', values: '0+100x40'}
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="a",le="+Inf"}', values: '0+100x40'}
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="b",le="0.25"}', values: '0+100x40'}
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="b",le="5.0"}', values: '0+100x40'}
      - {series: 'paxoskv_commit_duration_seconds_bucket{job="paxoskv",instance="b",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - alertname: PaxoskvSlowCommits
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'The p99 commit latency of a exceeds 250 ms.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="a",le="1.0"}', values: '0+1x40'}
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="a",le="5.0"}', values: '0+100x40'}
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="a",le="+Inf"}', values: '0+100x40'}
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="b",le="1.0"}', values: '0+100x40'}
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="b",le="5.0"}', values: '0+100x40'}
      - {series: 'paxoskv_request_duration_seconds_bucket{job="paxoskv",instance="b",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - alertname: PaxoskvSlowRequests
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'The p99 request latency of a exceeds one second.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_requests_total{job="paxoskv",instance="a",result="unavailable"}', values: '0+5x40'}
      - {series: 'paxoskv_requests_total{job="paxoskv",instance="a",result="condition-failed"}', values: '0+100x40'}
      - {series: 'paxoskv_requests_total{job="paxoskv",instance="b",result="unavailable"}', values: '0+0x40'}
      - {series: 'paxoskv_requests_total{job="paxoskv",instance="b",result="condition-failed"}', values: '0+100x40'}
    alert_rule_test:
      - alertname: PaxoskvRequestsFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical}
            exp_annotations: {summary: 'More than 1% of the requests to a fail.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_move_progress_ratio{job="paxoskv",instance="a"}', values: '0.5+0x40'}
      - {series: 'paxoskv_move_progress_ratio{job="paxoskv",instance="b"}', values: '0+0.01x40'}
    alert_rule_test:
      - alertname: PaxoskvMoveStalled
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a is making no progress in the current move.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_clock_offset_seconds{job="paxoskv",instance="a"}', values: '-60+0x40'}
      - {series: 'paxoskv_clock_offset_seconds{job="paxoskv",instance="b"}', values: '0.1+0x40'}
      - {series: 'paxoskv_time_known{job="paxoskv",instance="a"}', values: '0+0x40'}
      - {series: 'paxoskv_time_known{job="paxoskv",instance="b"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvClockWrong
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'The clock of a is more than 2 s from the cluster time.'}
      - alertname: PaxoskvTimeUnknown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical}
            exp_annotations: {summary: 'a does not know the time, and refuses writes with a TTL.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_raft_term{job="paxoskv",instance="a"}', values: '1+1x40'}
      - {series: 'paxoskv_raft_term{job="paxoskv",instance="b"}', values: '1+0x30 2+0x9'}
    alert_rule_test:
      - alertname: PaxoskvFrequentElections
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a has seen more than four Raft elections in 15 minutes.'}
  # Targets that vanish.
  - interval: 1m
    input_series:
      - {series: 'up{job="other",instance="a"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvAllTargetsMissing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, severity: critical}
            exp_annotations: {summary: 'Service discovery finds no node, so the other alerts cannot fire.'}
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv",cluster="x",instance="a"}', values: '1+0x9 stale'}
      - {series: 'up{job="paxoskv",cluster="y",instance="b"}', values: '1+0x49 stale'}
      - {series: 'up{job="paxoskv",instance="unlabelled"}', values: '1 stale'}
    alert_rule_test:
      - alertname: PaxoskvAllTargetsMissing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, cluster: x, severity: critical}
            exp_annotations: {summary: 'Service discovery finds no node, so the other alerts cannot fire.'}
      - alertname: PaxoskvAllTargetsMissing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {job: paxoskv, severity: critical}
            exp_annotations: {summary: 'Service discovery finds no node, so the other alerts cannot fire.'}
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv",cluster="x",instance="a"}', values: '1+0x40'}
      - {series: 'paxoskv_members{job="paxoskv",cluster="x",instance="a"}', values: '3+0x40'}
      - {series: 'up{job="paxoskv",cluster="y",instance="b"}', values: '1+0x40'}
      - {series: 'paxoskv_members{job="paxoskv",cluster="y",instance="b"}', values: '2+0x40'}
      - {series: 'up{job="paxoskv",cluster="y",instance="c"}', values: '1+0x40'}
      - {series: 'paxoskv_members{job="paxoskv",cluster="y",instance="c"}', values: '2+0x40'}
    alert_rule_test:
      - alertname: PaxoskvTargetsMissing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, cluster: x, severity: warning}
            exp_annotations: {summary: 'Service discovery lacks 2 of the members.'}
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv",cluster="x",instance="a"}', values: '0+0x40'}
      - {series: 'up{job="paxoskv",cluster="y",instance="b"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvClusterDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, cluster: x, severity: critical}
            exp_annotations: {summary: 'No node can be scraped.'}
  # Certificates. Time starts at 0. Instance b renews its certificate, and c cannot be scraped once its own has expired.
  - interval: 1m
    input_series:
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="a"}', values: '866400+0x40'}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="b"}', values: '866400+0x30 31536000+0x9'}
    alert_rule_test:
      - alertname: PaxoskvCertificateExpiring
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'The certificate of a or its CA expires in 10d 0h 0m 0s.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="a"}', values: '1200+0x40'}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="b"}', values: '1200+0x30 31536000+0x9'}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="c"}', values: '1200+0x19 stale'}
      - {series: 'up{job="paxoskv",instance="c"}', values: '1+0x19 0+0x20'}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv",instance="removed"}', values: '1200+0x19 stale'}
    alert_rule_test:
      - alertname: PaxoskvCertificateExpired
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical}
            exp_annotations: {summary: 'The certificate of a or its CA has expired, so new connections fail.'}
          - exp_labels: {job: paxoskv, instance: c, severity: critical}
            exp_annotations: {summary: 'The certificate of c or its CA has expired, so new connections fail.'}
      - alertname: PaxoskvCertificateExpiring
        eval_time: 40m
        exp_alerts: []
  # Both instances report each of these faults, which must give one alert.
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="connections-high",severity="warning",member="2"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="connections-high",severity="warning",member="2"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvConnectionsHigh
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, member: "2", severity: warning}
            exp_annotations: {summary: 'Node 2 uses at least 90% of its client connections.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="node-overloaded",severity="warning",member="2"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="node-overloaded",severity="warning",member="2"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvOverloaded
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, member: "2", severity: warning}
            exp_annotations: {summary: 'Node 2 refuses requests, because more arrive than the cluster can serve.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="disk-damaged",severity="warning",member="4"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="disk-damaged",severity="warning",member="4"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvDiskDamaged
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, member: "4", severity: warning}
            exp_annotations: {summary: 'Node 4 has repaired damaged files, or has rejoined after damage. Check its disk.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="node-ids-low",severity="warning",member=""}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="node-ids-low",severity="warning",member=""}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvNodeIdsLow
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, severity: warning}
            exp_annotations: {summary: 'Too few node ids remain to replace every member. Run `paxoskv health` for the remedy.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="certificate-rejected",severity="warning",member="2"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="certificate-rejected",severity="warning",member="2"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="certificate-rejected",severity="warning",member="1"}', values: '_x38 1 1 1'}
    alert_rule_test:
      - alertname: PaxoskvCertificateRejected
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, member: "2", severity: warning}
            exp_annotations: {summary: 'Node 2 has rejected its certificate files, and would fail after a restart.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_restore_unfinished{job="paxoskv",instance="a"}', values: '1+0x40'}
      - {series: 'paxoskv_restore_unfinished{job="paxoskv",instance="b"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvRestoreUnfinished
        eval_time: 20m
        exp_alerts: []
      - alertname: PaxoskvRestoreUnfinished
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, severity: critical}
            exp_annotations: {summary: 'A restore has been unfinished for 30 minutes, so keys are missing.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="no-leader",severity="critical"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="no-leader",severity="critical"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="node-refused",severity="critical",member="3"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="node-refused",severity="critical",member="3"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvCriticalFinding
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, kind: no-leader, severity: critical}
            exp_annotations: {summary: 'Critical finding no-leader. Run `paxoskv health` for the remedy.'}
          - exp_labels: {job: paxoskv, kind: node-refused, member: "3", severity: critical}
            exp_annotations: {summary: 'Critical finding node-refused on node 3. Run `paxoskv health` for the remedy.'}
  - interval: 1m
    input_series:
      - {series: 'paxoskv_finding{job="paxoskv",instance="a",kind="stop-waiting",severity="warning",member="2"}', values: '1+0x40'}
      - {series: 'paxoskv_finding{job="paxoskv",instance="b",kind="stop-waiting",severity="warning",member="2"}', values: '1+0x40'}
    alert_rule_test:
      - alertname: PaxoskvStopWaiting
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, member: "2", severity: warning}
            exp_annotations: {summary: 'Node 2 has waited for 15 minutes until it is safe to stop, so a rollout or drain is stuck.'}
  # Instance a fails three times while it cannot be scraped. Instance b fails twice, and the service of c is restarted.
  - interval: 1m
    input_series:
      - {series: 'paxoskv_restarts_total{job="paxoskv",instance="a"}', values: '0+0x30 stale _ 3+0x7'}
      - {series: 'paxoskv_restarts_total{job="paxoskv",instance="b"}', values: '7+0x30 8 9+0x8'}
      - {series: 'paxoskv_restarts_total{job="paxoskv",instance="c"}', values: '7+0x30 0+0x9'}
    alert_rule_test:
      - alertname: PaxoskvNodeRestarting
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a has restarted 3 times within an hour.'}
  # Instance a has each fault five times, and instance b fewer.
  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="paxoskv",instance="a"}', values: '0+0x30 1+1x4 5+0x9'}
      - {series: 'process_start_time_seconds{job="paxoskv",instance="b"}', values: '0+0x30 1+1x2 3+0x9'}
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="a"}', values: '1 -1 1 -1 1 -1 1 -1 1 -1 1+0x30'}
      - {series: 'paxoskv_tolerated_failures{job="paxoskv",instance="b"}', values: '1 -1 1 -1 1 -1 1 -1 1+0x32'}
    alert_rule_test:
      - alertname: PaxoskvNodeRestarting
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: warning}
            exp_annotations: {summary: 'a has restarted 5 times within an hour.'}
      - alertname: PaxoskvRecurringFault
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: paxoskv, instance: a, severity: critical, rule: PaxoskvNoQuorum}
            exp_annotations: {summary: 'The condition of PaxoskvNoQuorum has begun 5 times in an hour on a.'}
