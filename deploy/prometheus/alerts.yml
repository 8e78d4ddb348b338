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

      - alert: KontikiNodeFault
        expr: max without (partition) (kontiki_fault or kontiki_partition_fault) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} or one of its replicas has stopped with a fault."
          runbook: docs/operate/monitoring.md#kontikinodefault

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

      - alert: KontikiPeerUnreachable
        expr: count by (job, peer) (kontiki_peer_up == 0)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "n{{ $labels.peer }} does not answer {{ $value }} of the other nodes."
          runbook: docs/operate/monitoring.md#kontikipeerunreachable

      # Waits longer than --dead-after, after which the cluster starts to replace a dead node's replicas.
      - alert: KontikiPartitionsUnderReplicated
        expr: max by (job) (kontiki_partitions_under_replicated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Replicas are missing in {{ $value }} of the partitions."
          runbook: docs/operate/monitoring.md#kontikipartitionsunderreplicated

      - alert: KontikiNodeNotReady
        expr: kontiki_ready == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs but is not ready."
          runbook: docs/operate/monitoring.md#kontikinodenotready

      - alert: KontikiDiskSpaceLow
        expr: |
          kontiki_disk_free_bytes < 2^30
            or kontiki_disk_free_bytes < 0.15 * kontiki_disk_size_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          runbook: docs/operate/monitoring.md#kontikidiskspacelow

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

      # The metric omits a zone that holds all nodes. That is rarely intended if the zone is a single host, HOST@ZONE.
      - alert: KontikiZoneRisk
        expr: |
          max by (job) (kontiki_partitions_at_zone_risk) > 0
            or max by (job) (kontiki_partitions)
              and max by (job) (count by (job, zone) (kontiki_node_info{zone=~".+@.+"}) > 1) == count by (job) (kontiki_node_info)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "One zone or host holds a majority of the replicas in {{ $value }} of the partitions."
          runbook: docs/operate/monitoring.md#kontikizonerisk

      - alert: KontikiZonesUnknown
        expr: max by (job) (kontiki_problems{code="zone-unknown"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The nodes cannot tell whether one zone or host holds a majority of the replicas.
          runbook: docs/operate/monitoring.md#kontikizonesunknown

      # A finding is never transient, so this alert has no delay.
      - alert: KontikiReplicaCheckFailed
        expr: max by (job) (kontiki_replica_check_findings) > 0
        labels:
          severity: warning
        annotations:
          summary: A replica check has found replicas that differ or are damaged.
          runbook: docs/operate/monitoring.md#kontikireplicacheckfailed

      # A node renews a certificate that it derives from the secret. A short-lived certificate is due only near its end.
      - alert: KontikiCertificateExpiring
        expr: kontiki_certificate_expires_seconds{source="file"} < 14 * 86400 unless kontiki_certificate_due_seconds > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} has less than 14 days left."
          runbook: docs/operate/monitoring.md#kontikicertificateexpiring

      # A node without a schedule reports the interval 0. One that knows of no backup reports the time 0.
      # A backup that a wrong clock has dated in the future must not hide that later ones fail.
      - alert: KontikiBackupOverdue
        expr: |
          abs(time() - max by (job) (kontiki_last_backup_timestamp_seconds))
            > 2 * max by (job) (kontiki_backup_interval_seconds > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The newest scheduled backup is more than two intervals old, or there is none.
          runbook: docs/operate/monitoring.md#kontikibackupoverdue
