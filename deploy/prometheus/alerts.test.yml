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

  - name: pods that share one host raise an alert after an hour, unlike a single pod or nodes with a chosen zone
    interval: 1m
    input_series:
      - { series: 'kontiki_node_info{job="kontiki", instance="a", zone="h1@a"}', values: 1x61 }
      - { series: 'kontiki_node_info{job="kontiki", instance="b", zone="h1@a"}', values: 1x61 }
      - { series: 'kontiki_node_info{job="kontiki", instance="c", zone="h2@a"}', values: _x61 1 }
      - { series: 'kontiki_node_info{job="kontiki-single", instance="a", zone="h1@a"}', values: 1x61 }
      - { series: 'kontiki_node_info{job="kontiki-chosen", instance="a", zone="a"}', values: 1x61 }
      - { series: 'kontiki_node_info{job="kontiki-chosen", instance="b", zone="a"}', values: 1x61 }
    alert_rule_test:
      - { eval_time: 59m, alertname: KontikiPodsOnOneHost, exp_alerts: [] }
      - eval_time: 60m
        alertname: KontikiPodsOnOneHost
        exp_alerts:
          - exp_labels: { severity: warning, job: kontiki }
            exp_annotations:
              summary: All 2 pods run on one host.
              runbook: docs/operate/monitoring.md#kontikipodsononehost
      - { eval_time: 61m, alertname: KontikiPodsOnOneHost, exp_alerts: [] }
