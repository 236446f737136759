groups:
  - name: paxoskv
    rules:
      - alert: PaxoskvNodeDown
        expr: up{job="paxoskv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped.'
      - alert: PaxoskvClusterDown
        expr: max by (job) (up{job="paxoskv"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No node can be scraped.'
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
      - alert: PaxoskvDiskFailing
        expr: paxoskv_disk_state{state!="ok"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not vote because its disk state is "{{ $labels.state }}".'
      - alert: PaxoskvDiskAlmostFull
        expr: paxoskv_disk_available_bytes / paxoskv_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has less than 10% free disk space.'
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
      - alert: PaxoskvTimeUnknown
        expr: paxoskv_time_known == 0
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
