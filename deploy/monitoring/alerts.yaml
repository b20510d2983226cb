# For rule_files of Prometheus. One job is one cluster.
groups:
  - name: callring
    rules:
      - alert: CallringNodeDown
        expr: max_over_time(callring_uptime_seconds[30m]) unless callring_uptime_seconds
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not scraped any more"
          description: "Run `callring members` at another node."
      - alert: CallringMemberDown
        expr: max by (job) (callring_members{state="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A member is down"
          description: "Its calls go on elsewhere. `callring members` names it; start it again."
      - alert: CallringCallsWithoutCopy
        expr: callring_calls_uncovered > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Calls would end with {{ $labels.instance }}"
          description: "Do not stop this node. `callring status` says which members are missing."
      - alert: CallringTooFewCopies
        expr: callring_calls_under_replicated > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Calls of {{ $labels.instance }} have fewer copies than configured"
          description: "Start another member."
      - alert: CallringMinority
        expr: callring_shards_in_minority > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} hears half of the cluster or less"
          description: "Timers wait there, and no call is adopted. Check UDP between members."
      - alert: CallringShardHangs
        expr: callring_shards_mute > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A thread of {{ $labels.instance }} does not answer"
          description: "Check CPU and swap; restart the node."
      - alert: CallringSlowCopies
        expr: histogram_quantile(0.99, rate(callring_gate_hold_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Answers of {{ $labels.instance }} wait over 100 ms for copies"
          description: "`callring members` shows round trips."
      - alert: CallringPeerDown
        expr: max by (job, peer) (callring_peer_up) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Peer {{ $labels.peer }} answers no OPTIONS"
          description: "`callring peers` shows its addresses."
      - alert: CallringEngineDown
        expr: min by (job, engine) (callring_media_up) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Media engine {{ $labels.engine }} does not answer"
          description: "`callring media` shows whether another is left."
      - alert: CallringApplicationDown
        expr: max by (job, app) (callring_app_urls_down) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A URL of application {{ $labels.app }} fails"
          description: "The nodes' logs say why. Callers fall back after patience_s."
      - alert: CallringStoreFails
        expr: callring_store_failing == 1 or increase(callring_store_failures_total[1m]) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} can't write its records to its disk or Redis"
          description: "Calls go on, but a power cut would end them. Its log says why."
      - alert: CallringCertificateExpires
        expr: callring_certificate_expiry_seconds < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "SIP certificate {{ $labels.name }} expires within two weeks"
          description: "Renew the file; nodes read it by themselves."
