# Prometheus alerting rules. List this file under rule_files, and use one scrape job per cluster.
groups:
  - name: callring
    rules:
      # These three report the problems of `callring status` that have no rule of their own below.
      - alert: CallringCritical
        expr: >-
          max by (job, problem, subject)
          (callring_problem{severity="critical", problem!~"minority|shard_unresponsive"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster is critical: {{ $labels.problem }} {{ $labels.subject }}"
          description: "`callring status` has the advice."
      - alert: CallringDegraded
        expr: >-
          max by (job, problem, subject) (callring_problem{severity="degraded",
          problem!~"application_failing|calls_uncovered|calls_under_replicated|cdr_sink_failing|engine_down|member_down|packet_loss|peer_down|sip_certificate_expires|store_failing"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The cluster is degraded: {{ $labels.problem }} {{ $labels.subject }}"
          description: "`callring status` has the advice."
      - alert: CallringRestartPending
        expr: max by (job, subject) (callring_problem{problem="restart_pending"})
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.subject }} has changed settings that await a restart"
          description: "`callring status` lists them."
      - alert: CallringNodeDown
        # The second line keeps the alert for as long as the target exists and is down. The third
        # covers a node that has never been scraped.
        expr: >-
          (max_over_time(callring_uptime_seconds[30m]) unless callring_uptime_seconds)
          or (up == 0 and on (job, instance) ALERTS{alertname="CallringNodeDown"})
          or (up == 0 and on (job) callring_uptime_seconds)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          description: "Run `callring members` on another node to check its state."
      - alert: CallringMemberDown
        expr: max by (job) (callring_members{state="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A cluster member is down"
          description: "Other members take over its calls. Find it with `callring members` and restart it."
      - alert: CallringCallsWithoutCopy
        expr: callring_calls_uncovered > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Calls on {{ $labels.instance }} have no up-to-date replica"
          description: "Do not stop this node: those calls would be lost. `callring status` lists the missing members."
      - alert: CallringTooFewCopies
        expr: callring_calls_under_replicated > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Calls on {{ $labels.instance }} have fewer replicas than configured"
          description: "Start another member."
      - alert: CallringMinority
        expr: callring_shards_in_minority > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} can reach only half of the cluster or less"
          description: "Its call timers are deferred, and it takes a call over only when a SIP message arrives for it. Check the cluster's UDP port between members."
      - alert: CallringShardHangs
        expr: callring_shards_unresponsive > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A shard (worker thread) on {{ $labels.instance }} is unresponsive"
          description: "Its calls are stalled. Check CPU load and swapping, then restart the node."
      - alert: CallringSlowCopies
        expr: histogram_quantile(0.99, rate(callring_gate_hold_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 replication delay on {{ $labels.instance }} exceeds 100 ms"
          description: "Replication is delaying SIP messages. `callring members` shows the round-trip times."
      - alert: CallringPacketLoss
        expr: avg_over_time(callring_member_loss_ratio[2m]) > 0.1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses more than 10% of its packets to {{ $labels.member }}"
          description: "Responses are delayed, and calls may fail over needlessly. `callring status` names the links."
      - alert: CallringPeerDown
        expr: max by (job, peer) (callring_peer_up) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Peer {{ $labels.peer }} does not respond to OPTIONS pings"
          description: "`callring peers` shows the state of its addresses."
      - alert: CallringEngineDown
        expr: min by (job, engine) (callring_media_up) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Media engine {{ $labels.engine }} does not respond"
          description: "`callring media` shows whether another engine is available."
      - alert: CallringApplicationDown
        expr: max by (job, app) (callring_app_urls_down) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A URL of application {{ $labels.app }} is failing"
          description: "See the node logs for the cause. Calls that get no response use the application's fallback after patience_s."
      - alert: CallringCdrSinkFails
        expr: callring_cdr_sink_failing == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot deliver CDRs to its {{ $labels.sink }}"
          description: "The CDRs are kept and retried, up to a limit. callring status shows the error."
      - alert: CallringStoreFails
        expr: callring_store_failing == 1 or increase(callring_store_failures_total[1m]) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its store (disk or Redis)"
          description: "Calls continue, but a power cut could lose them. See the node's log for the cause."
      - alert: CallringCertificateExpires
        expr: callring_certificate_expiry_seconds < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "SIP certificate {{ $labels.name }} expires within two weeks"
          description: "Replace the certificate files. Nodes reload them automatically."
