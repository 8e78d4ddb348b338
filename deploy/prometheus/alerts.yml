# Alerting rules for Kontiki. docs/operate/monitoring.md says what to do about each, and `make drill NAME=rules` tests them.
# They assume one scrape job for each cluster, with `kontiki` in its name.

groups:
  - name: kontiki
    rules:
      # Service discovery drops the targets of pods that have no address, so a job is remembered for a day. After that, only the
      # absence of all jobs is noticed.
      - alert: KontikiClusterDown
        expr: |
          (
            (group by (job) (last_over_time(kontiki_ready[24h])) or max by (job) (up{job=~".*kontiki.*"}) == 0)
              unless max by (job) (kontiki_ready) == 1
          ) or on () absent(kontiki_ready)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus finds no ready node in {{ or $labels.job "any job" }}.
          runbook: docs/operate/monitoring.md#kontikiclusterdown

      - alert: KontikiPartitionsWithoutLeader
        expr: kontiki_partitions_without_leader > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} finds no leader for {{ $value }} of the partitions."
          runbook: docs/operate/monitoring.md#kontikipartitionswithoutleader

      # These three cover all that `kontiki doctor` lists, including the codes of later releases.
      - alert: KontikiProblemCritical
        expr: max by (job, code) (kontiki_problems{severity="critical"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "kontiki doctor lists the critical problem {{ $labels.code }}."
          runbook: docs/operate/monitoring.md#kontikiproblemcritical

      - alert: KontikiProblemWarning
        expr: max by (job, code) (kontiki_problems{severity="warning"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "kontiki doctor lists the warning {{ $labels.code }}."
          runbook: docs/operate/monitoring.md#kontikiproblemwarning

      - alert: KontikiProblemNote
        expr: max by (job, code) (kontiki_problems{severity="note"}) > 0
        for: 24h
        labels:
          severity: info
        annotations:
          summary: "kontiki doctor lists the note {{ $labels.code }}."
          runbook: docs/operate/monitoring.md#kontikiproblemnote

      # The problem is listed for only a minute after each election, so this alert has no delay, and bridges the gaps.
      - alert: KontikiElectionsRepeated
        expr: max by (job) (max_over_time(kontiki_problems{code="elections-repeated"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A partition has lost its leader three times in ten minutes.
          runbook: docs/operate/monitoring.md#kontikielectionsrepeated

      # `zone-risk` is only a note when one place holds the whole cluster, which is usually intended. For the chart's pods, whose
      # zones are HOST@ZONE, it is usually the result of a drain.
      - alert: KontikiPodsOnOneHost
        expr: max by (job) (count by (job, zone) (kontiki_node_info{zone=~".+@.+"}) > 1) == count by (job) (kontiki_node_info)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "All {{ $value }} pods run on one host."
          runbook: docs/operate/monitoring.md#kontikipodsononehost

      # The outcome `unavailable` is left out, because it includes ordinary redirects to the leader.
      - alert: KontikiCallsFailing
        expr: |
          sum by (job, instance) (rate(kontiki_operations_total{outcome=~"ambiguous|internal|overloaded|storage"}[5m]))
            / sum by (job, instance) (rate(kontiki_operations_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the operations on {{ $labels.instance }} fail."
          runbook: docs/operate/monitoring.md#kontikicallsfailing

      - alert: KontikiNodeDown
        expr: up{job=~".*kontiki.*"} == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/operate/monitoring.md#kontikinodedown

      - alert: KontikiDiskSlow
        expr: histogram_quantile(0.99, rate(kontiki_log_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1% of the fsyncs on {{ $labels.instance }} take over 250 ms."
          runbook: docs/operate/monitoring.md#kontikidiskslow

      - alert: KontikiCompactionBehind
        expr: |
          kontiki_data_compaction_debt_bytes > 8 * 2^30
            and deriv(kontiki_data_compaction_debt_bytes[30m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left to compact, and the amount is growing."
          runbook: docs/operate/monitoring.md#kontikicompactionbehind
