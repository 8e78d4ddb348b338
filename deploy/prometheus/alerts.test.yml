# Tests of alerts.yml, for `promtool test rules`. Each shows that its alert waits, fires and clears.

rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: an election is no outage, but a lost majority is
    interval: 1m
    input_series:
      - series: kontiki_partitions_without_leader{job="kontiki", instance="a"}
        values: 0 5 0 5 5 5 0
      - series: kontiki_partitions_without_leader{job="kontiki", instance="b"}
        values: 0x6
    alert_rule_test:
      - { eval_time: 1m, alertname: KontikiPartitionsWithoutLeader, exp_alerts: [] }
      - eval_time: 4m
        alertname: KontikiPartitionsWithoutLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: kontiki, instance: a }
            exp_annotations:
              summary: a finds no leader for 5 of the partitions.
              runbook: docs/operate/monitoring.md#kontikipartitionswithoutleader
      - { eval_time: 6m, alertname: KontikiPartitionsWithoutLeader, exp_alerts: [] }

  - name: a fault of a node or of its replicas raises one alert for the node
    interval: 1m
    input_series:
      - series: kontiki_fault{job="kontiki", instance="a"}
        values: 1 1 1 0
      - series: kontiki_fault{job="kontiki", instance="b"}
        values: 0x3
      - series: kontiki_fault{job="kontiki", instance="c"}
        values: 0x3
      - series: kontiki_partition_fault{job="kontiki", instance="b", partition="1"}
        values: 1 1 1 0
      - series: kontiki_partition_fault{job="kontiki", instance="b", partition="2"}
        values: 1 1 1 0
      - series: kontiki_partition_fault{job="kontiki", instance="c", partition="1"}
        values: 0x3
    alert_rule_test:
      - { eval_time: 0m, alertname: KontikiNodeFault, exp_alerts: [] }
      - eval_time: 2m
        alertname: KontikiNodeFault
        exp_alerts:
          - exp_labels: { severity: critical, job: kontiki, instance: a }
            exp_annotations:
              summary: a or one of its replicas has stopped with a fault.
              runbook: docs/operate/monitoring.md#kontikinodefault
          - exp_labels: { severity: critical, job: kontiki, instance: b }
            exp_annotations:
              summary: b or one of its replicas has stopped with a fault.
              runbook: docs/operate/monitoring.md#kontikinodefault
      - { eval_time: 3m, alertname: KontikiNodeFault, exp_alerts: [] }

  - name: failures count, but redirects, failed conditions and rare failures do not
    interval: 1m
    input_series:
      - series: kontiki_operations_total{job="kontiki", instance="a", operation="read", outcome="ok"}
        values: 0+900x30
      - series: kontiki_operations_total{job="kontiki", instance="a", operation="write", outcome="ambiguous"}
        values: 0+50x20 1000x10
      - series: kontiki_operations_total{job="kontiki", instance="a", operation="write", outcome="overloaded"}
        values: 0+50x20 1000x10
      - series: kontiki_operations_total{job="kontiki", instance="b", operation="write", outcome="unavailable"}
        values: 0+500x30
      - series: kontiki_operations_total{job="kontiki", instance="b", operation="write", outcome="condition_failed"}
        values: 0+500x30
      - series: kontiki_operations_total{job="kontiki", instance="b", operation="write", outcome="ambiguous"}
        values: 0+10x30
    alert_rule_test:
      - { eval_time: 9m, alertname: KontikiCallsFailing, exp_alerts: [] }
      - eval_time: 15m
        alertname: KontikiCallsFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: 10% of the operations on a fail.
              runbook: docs/operate/monitoring.md#kontikicallsfailing
      - { eval_time: 30m, alertname: KontikiCallsFailing, exp_alerts: [] }

  - name: a restart and the targets of other jobs raise nothing
    interval: 1m
    input_series:
      - series: up{job="kontiki", instance="a"}
        values: 1 0 0 0 0 0 1
      - series: up{job="kontiki", instance="b"}
        values: 1 1 1 0 0 0 1
      - series: up{job="other", instance="c"}
        values: 0x6
    alert_rule_test:
      - { eval_time: 3m, alertname: KontikiNodeDown, exp_alerts: [] }
      - eval_time: 5m
        alertname: KontikiNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook: docs/operate/monitoring.md#kontikinodedown
      - { eval_time: 6m, alertname: KontikiNodeDown, exp_alerts: [] }

  - name: a dead node raises one alert, however many nodes miss it
    interval: 1m
    input_series:
      - series: kontiki_peer_up{job="kontiki", instance="a", peer="3"}
        values: 1 0 0 0 0 0 1
      - series: kontiki_peer_up{job="kontiki", instance="b", peer="3"}
        values: 1 0 0 0 0 0 1
      - series: kontiki_peer_up{job="kontiki", instance="a", peer="2"}
        values: 1x6
    alert_rule_test:
      - { eval_time: 3m, alertname: KontikiPeerUnreachable, exp_alerts: [] }
      - eval_time: 5m
        alertname: KontikiPeerUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, peer: "3" }
            exp_annotations:
              summary: n3 does not answer 2 of the other nodes.
              runbook: docs/operate/monitoring.md#kontikipeerunreachable
      - { eval_time: 6m, alertname: KontikiPeerUnreachable, exp_alerts: [] }

  - name: the cluster gets time to repair itself
    interval: 1m
    input_series:
      - series: kontiki_partitions_under_replicated{job="kontiki", instance="a"}
        values: 4x19 0
      - series: kontiki_partitions_under_replicated{job="kontiki", instance="b"}
        values: 3x19 0
    alert_rule_test:
      - { eval_time: 14m, alertname: KontikiPartitionsUnderReplicated, exp_alerts: [] }
      - eval_time: 16m
        alertname: KontikiPartitionsUnderReplicated
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: Replicas are missing in 4 of the partitions.
              runbook: docs/operate/monitoring.md#kontikipartitionsunderreplicated
      - { eval_time: 20m, alertname: KontikiPartitionsUnderReplicated, exp_alerts: [] }

  - name: a node gets time to catch up
    interval: 1m
    input_series:
      - series: kontiki_ready{job="kontiki", instance="a"}
        values: 0x19 1
      - series: kontiki_ready{job="kontiki", instance="b"}
        values: 1x20
    alert_rule_test:
      - { eval_time: 14m, alertname: KontikiNodeNotReady, exp_alerts: [] }
      - eval_time: 16m
        alertname: KontikiNodeNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: a runs but is not ready.
              runbook: docs/operate/monitoring.md#kontikinodenotready
      - { eval_time: 20m, alertname: KontikiNodeNotReady, exp_alerts: [] }

  - name: free space is low in absolute terms, or compared with the disk's size
    interval: 1m
    input_series:
      - series: kontiki_disk_free_bytes{job="kontiki", instance="a"}
        values: 536870912x9 2147483648
      - series: kontiki_disk_size_bytes{job="kontiki", instance="a"}
        values: 3221225472x10
      - series: kontiki_disk_free_bytes{job="kontiki", instance="b"}
        values: 21474836480x9 33285996544
      - series: kontiki_disk_size_bytes{job="kontiki", instance="b"}
        values: 214748364800x10
      - series: kontiki_disk_free_bytes{job="kontiki", instance="c"}
        values: 33285996544x10
      - series: kontiki_disk_size_bytes{job="kontiki", instance="c"}
        values: 214748364800x10
    alert_rule_test:
      - { eval_time: 4m, alertname: KontikiDiskSpaceLow, exp_alerts: [] }
      - eval_time: 6m
        alertname: KontikiDiskSpaceLow
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: a has only 512MiB of free disk space.
              runbook: docs/operate/monitoring.md#kontikidiskspacelow
          - exp_labels: { severity: warning, job: kontiki, instance: b }
            exp_annotations:
              summary: b has only 20GiB of free disk space.
              runbook: docs/operate/monitoring.md#kontikidiskspacelow
      - { eval_time: 10m, alertname: KontikiDiskSpaceLow, exp_alerts: [] }

  - name: one slow fsync in ten counts, but one in a thousand does not
    interval: 1m
    input_series:
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="a", le="0.004"}
        values: 0+900x20 19000+1000x9
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="a", le="0.256"}
        values: 0+900x20 19000+1000x9
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="a", le="0.512"}
        values: 0+1000x30
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="a", le="+Inf"}
        values: 0+1000x30
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="b", le="0.004"}
        values: 0+999x30
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="b", le="0.256"}
        values: 0+999x30
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="b", le="0.512"}
        values: 0+1000x30
      - series: kontiki_log_fsync_seconds_bucket{job="kontiki", instance="b", le="+Inf"}
        values: 0+1000x30
    alert_rule_test:
      - { eval_time: 9m, alertname: KontikiDiskSlow, exp_alerts: [] }
      - eval_time: 15m
        alertname: KontikiDiskSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: More than 1% of the fsyncs on a take over 250 ms.
              runbook: docs/operate/monitoring.md#kontikidiskslow
      - { eval_time: 30m, alertname: KontikiDiskSlow, exp_alerts: [] }

  - name: only a large and growing debt counts
    interval: 1m
    input_series:
      - series: kontiki_data_compaction_debt_bytes{job="kontiki", instance="a"}
        values: 10737418240+1073741824x40 52613349376-1073741824x30
      - series: kontiki_data_compaction_debt_bytes{job="kontiki", instance="b"}
        values: 96636764160-1073741824x70
      - series: kontiki_data_compaction_debt_bytes{job="kontiki", instance="c"}
        values: 0+1000000x70
    alert_rule_test:
      - { eval_time: 29m, alertname: KontikiCompactionBehind, exp_alerts: [] }
      - eval_time: 40m
        alertname: KontikiCompactionBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a }
            exp_annotations:
              summary: a has 50GiB left to compact, and the amount is growing.
              runbook: docs/operate/monitoring.md#kontikicompactionbehind
      - { eval_time: 70m, alertname: KontikiCompactionBehind, exp_alerts: [] }

  - name: placement gets time to spread the replicas
    interval: 1m
    input_series:
      - series: kontiki_partitions_at_zone_risk{job="kontiki", instance="a"}
        values: 2x69 0
      - series: kontiki_partitions_at_zone_risk{job="kontiki", instance="b"}
        values: 2x69 0
    alert_rule_test:
      - { eval_time: 59m, alertname: KontikiZoneRisk, exp_alerts: [] }
      - eval_time: 61m
        alertname: KontikiZoneRisk
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: One zone or host holds a majority of the replicas in 2 of the partitions.
              runbook: docs/operate/monitoring.md#kontikizonerisk
      - { eval_time: 70m, alertname: KontikiZoneRisk, exp_alerts: [] }

  - name: a finding raises one alert at once, however many nodes report it
    interval: 1m
    input_series:
      - series: kontiki_replica_check_findings{job="kontiki", instance="a"}
        values: 0x4 1x9 0
      - series: kontiki_replica_check_findings{job="kontiki", instance="b"}
        values: 0x4 2x9 0
      - series: kontiki_replica_check_findings{job="kontiki", instance="c"}
        values: 0x15
    alert_rule_test:
      - { eval_time: 4m, alertname: KontikiReplicaCheckFailed, exp_alerts: [] }
      - eval_time: 5m
        alertname: KontikiReplicaCheckFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: A replica check has found replicas that differ or are damaged.
              runbook: docs/operate/monitoring.md#kontikireplicacheckfailed
      - { eval_time: 15m, alertname: KontikiReplicaCheckFailed, exp_alerts: [] }

  - name: only certificates from files need an operator
    interval: 1m
    input_series:
      - series: kontiki_certificate_expires_seconds{job="kontiki", instance="a", source="file"}
        values: 1000000-60x19 30000000
      - series: kontiki_certificate_expires_seconds{job="kontiki", instance="b", source="secret"}
        values: 1000000-60x20
      - series: kontiki_certificate_expires_seconds{job="kontiki", instance="c", source="file"}
        values: 1300000-60x20
      # A new certificate that lasts a week.
      - series: kontiki_certificate_expires_seconds{job="kontiki", instance="d", source="file"}
        values: 604800-60x20
      - series: kontiki_certificate_due_seconds{job="kontiki", instance="d", source="file"}
        values: 453600-60x20
      # Node a reports this only after an upgrade.
      - series: kontiki_certificate_due_seconds{job="kontiki", instance="a", source="file"}
        values: _x5 -1592000-60x14 27408000
    alert_rule_test:
      - { eval_time: 9m, alertname: KontikiCertificateExpiring, exp_alerts: [] }
      - eval_time: 11m
        alertname: KontikiCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, instance: a, source: file }
            exp_annotations:
              summary: The certificate of a has less than 14 days left.
              runbook: docs/operate/monitoring.md#kontikicertificateexpiring
      - { eval_time: 20m, alertname: KontikiCertificateExpiring, exp_alerts: [] }

  - name: a backup is overdue only in a cluster with a schedule, and only if no node knows of a recent one
    interval: 1m
    input_series:
      # Backups stop at 10m and continue at 60m. Node b has just started, and knows of none.
      - series: kontiki_last_backup_timestamp_seconds{job="kontiki", instance="a"}
        values: 0x9 600x49 3600x5
      - series: kontiki_last_backup_timestamp_seconds{job="kontiki", instance="b"}
        values: 0x65
      - series: kontiki_backup_interval_seconds{job="kontiki", instance="a"}
        values: 600x65
      - series: kontiki_backup_interval_seconds{job="kontiki", instance="b"}
        values: 600x65
      - series: kontiki_last_backup_timestamp_seconds{job="kontiki-unscheduled", instance="c"}
        values: 0x65
      - series: kontiki_backup_interval_seconds{job="kontiki-unscheduled", instance="c"}
        values: 0x65
    alert_rule_test:
      - { eval_time: 44m, alertname: KontikiBackupOverdue, exp_alerts: [] }
      - eval_time: 47m
        alertname: KontikiBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: The newest scheduled backup is more than two intervals old, or there is none.
              runbook: docs/operate/monitoring.md#kontikibackupoverdue
      - { eval_time: 61m, alertname: KontikiBackupOverdue, exp_alerts: [] }

  - name: a backup that is dated in the future hides no failure, and a small skew is none
    interval: 1m
    input_series:
      - series: kontiki_last_backup_timestamp_seconds{job="kontiki", instance="a"}
        values: 86400x19 1200
      - series: kontiki_backup_interval_seconds{job="kontiki", instance="a"}
        values: 600x20
      - series: kontiki_last_backup_timestamp_seconds{job="kontiki-skewed", instance="a"}
        values: 30+60x20
      - series: kontiki_backup_interval_seconds{job="kontiki-skewed", instance="a"}
        values: 600x20
    alert_rule_test:
      - { eval_time: 14m, alertname: KontikiBackupOverdue, exp_alerts: [] }
      - eval_time: 16m
        alertname: KontikiBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: The newest scheduled backup is more than two intervals old, or there is none.
              runbook: docs/operate/monitoring.md#kontikibackupoverdue
      - { eval_time: 20m, alertname: KontikiBackupOverdue, exp_alerts: [] }

  - name: a cluster whose nodes are all down, gone or unready is noticed beside one that serves
    interval: 1m
    input_series:
      - series: kontiki_ready{job="kontiki", instance="a"}
        values: 1x12
      - series: up{job="kontiki", instance="a"}
        values: 1x12
      - series: up{job="kontiki", instance="b"}
        values: 0x12
      - series: kontiki_ready{job="kontiki", instance="c"}
        values: 0x12
      - series: up{job="kontiki-down", instance="a"}
        values: 0x11 1
      - series: kontiki_ready{job="kontiki-down", instance="a"}
        values: _x12 1
      - series: kontiki_ready{job="kontiki-gone", instance="a"}
        values: 1 stale _x10 1
      - series: kontiki_ready{job="kontiki-unready", instance="a"}
        values: 0x11 1
    alert_rule_test:
      - { eval_time: 1m, alertname: KontikiClusterDown, exp_alerts: [] }
      - eval_time: 11m
        alertname: KontikiClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: kontiki-down }
            exp_annotations:
              summary: Prometheus finds no ready node in kontiki-down.
              runbook: docs/operate/monitoring.md#kontikiclusterdown
          - exp_labels: { severity: critical, job: kontiki-gone }
            exp_annotations:
              summary: Prometheus finds no ready node in kontiki-gone.
              runbook: docs/operate/monitoring.md#kontikiclusterdown
          - exp_labels: { severity: critical, job: kontiki-unready }
            exp_annotations:
              summary: Prometheus finds no ready node in kontiki-unready.
              runbook: docs/operate/monitoring.md#kontikiclusterdown
      - { eval_time: 12m, alertname: KontikiClusterDown, exp_alerts: [] }

  - name: the only cluster raises one alert, whether or not it is remembered
    interval: 1m
    input_series:
      - series: kontiki_ready{job="kontiki", instance="a"}
        values: _x4 1 stale
    alert_rule_test:
      - eval_time: 3m
        alertname: KontikiClusterDown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Prometheus finds no ready node in any job.
              runbook: docs/operate/monitoring.md#kontikiclusterdown
      - { eval_time: 4m, alertname: KontikiClusterDown, exp_alerts: [] }
      - eval_time: 8m
        alertname: KontikiClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: kontiki }
            exp_annotations:
              summary: Prometheus finds no ready node in kontiki.
              runbook: docs/operate/monitoring.md#kontikiclusterdown

  - name: pods do not know their zones, or are all on one host
    interval: 1m
    input_series:
      - series: kontiki_problems{job="kontiki", instance="a", code="zone-unknown", severity="note"}
        values: 3x61 stale
      - series: kontiki_node_info{job="kontiki-crowded", instance="a", zone="h1@a"}
        values: 1x62
      - series: kontiki_node_info{job="kontiki-crowded", instance="b", zone="h1@a"}
        values: 1x62
      - series: kontiki_node_info{job="kontiki-crowded", instance="c", zone="h2@a"}
        values: _x62 1
      - series: kontiki_partitions{job="kontiki-crowded", instance="a"}
        values: 2x62
    alert_rule_test:
      - { eval_time: 59m, alertname: KontikiZonesUnknown, exp_alerts: [] }
      - eval_time: 61m
        alertname: KontikiZonesUnknown
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: The nodes cannot tell whether one zone or host holds a majority of the replicas.
              runbook: docs/operate/monitoring.md#kontikizonesunknown
      - eval_time: 61m
        alertname: KontikiZoneRisk
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki-crowded }
            exp_annotations:
              summary: One zone or host holds a majority of the replicas in 2 of the partitions.
              runbook: docs/operate/monitoring.md#kontikizonerisk
      - { eval_time: 62m, alertname: KontikiZonesUnknown, exp_alerts: [] }
      - { eval_time: 62m, alertname: KontikiZoneRisk, exp_alerts: [] }

  - name: a lasting critical problem raises one alert, however many nodes list it
    interval: 1m
    input_series:
      - series: kontiki_problems{job="kontiki", instance="a", code="disk-full", severity="critical"}
        values: 1x2 stale
      - series: kontiki_problems{job="kontiki", instance="b", code="disk-full", severity="critical"}
        values: 1x2 stale
    alert_rule_test:
      - { eval_time: 1m, alertname: KontikiProblemCritical, exp_alerts: [] }
      - eval_time: 2m
        alertname: KontikiProblemCritical
        exp_alerts:
          - exp_labels: { severity: critical, job: kontiki, code: disk-full }
            exp_annotations:
              summary: kontiki doctor lists the critical problem disk-full.
              runbook: docs/operate/monitoring.md#kontikiproblemcritical
      - { eval_time: 3m, alertname: KontikiProblemCritical, exp_alerts: [] }

  - name: a lasting warning raises one alert, however many nodes list it
    interval: 1m
    input_series:
      - series: kontiki_problems{job="kontiki", instance="a", code="link-broken", severity="warning"}
        values: 1x15 stale
      - series: kontiki_problems{job="kontiki", instance="b", code="link-broken", severity="warning"}
        values: 1x15 stale
    alert_rule_test:
      - { eval_time: 14m, alertname: KontikiProblemWarning, exp_alerts: [] }
      - eval_time: 15m
        alertname: KontikiProblemWarning
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki, code: link-broken }
            exp_annotations:
              summary: kontiki doctor lists the warning link-broken.
              runbook: docs/operate/monitoring.md#kontikiproblemwarning
      - { eval_time: 16m, alertname: KontikiProblemWarning, exp_alerts: [] }

  - name: a lasting note raises one alert, however many nodes list it
    interval: 1m
    input_series:
      - series: kontiki_problems{job="kontiki", instance="a", code="mixed-versions", severity="note"}
        values: 1x1440 stale
      - series: kontiki_problems{job="kontiki", instance="b", code="mixed-versions", severity="note"}
        values: 1x1440 stale
    alert_rule_test:
      - { eval_time: 1439m, alertname: KontikiProblemNote, exp_alerts: [] }
      - eval_time: 1440m
        alertname: KontikiProblemNote
        exp_alerts:
          - exp_labels: { severity: info, job: kontiki, code: mixed-versions }
            exp_annotations:
              summary: kontiki doctor lists the note mixed-versions.
              runbook: docs/operate/monitoring.md#kontikiproblemnote
      - { eval_time: 1441m, alertname: KontikiProblemNote, exp_alerts: [] }

  - name: repeated elections raise an alert although they are listed only briefly
    interval: 1m
    input_series:
      - series: kontiki_problems{job="kontiki", instance="a", code="elections-repeated", severity="warning"}
        values: _ 1 stale
    alert_rule_test:
      - { eval_time: 0m, alertname: KontikiElectionsRepeated, exp_alerts: [] }
      - eval_time: 5m
        alertname: KontikiElectionsRepeated
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: A partition has lost its leader three times in ten minutes.
              runbook: docs/operate/monitoring.md#kontikielectionsrepeated
      - { eval_time: 12m, alertname: KontikiElectionsRepeated, exp_alerts: [] }
