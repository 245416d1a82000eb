# Tests of the alert rules, for `promtool test rules`. Each series has one value per minute.
rule_files: [../../deploy/prometheus/alerts.yml]
tests:
  - name: a healthy agent raises no alert, and each fault raises its own
    interval: 1m
    input_series:
      - { series: 'leasehold_ready{agent="a"}', values: 1x10 0x10 }
      - { series: 'leasehold_leader{agent="a"}', values: 1x21 }
      - { series: 'leasehold_silent_members{agent="a"}', values: 0x10 2x10 }
      - { series: 'leasehold_failure_tolerance{agent="a"}', values: 1x10 0x10 }
      - { series: 'leasehold_failure_tolerance{agent="cut-off"}', values: 0x21 }
      - { series: 'leasehold_expected_failure_tolerance{agent="a"}', values: 1x21 }
      - { series: 'leasehold_term{agent="a"}', values: 1x10 2+1x10 }
      - { series: 'leasehold_behind{agent="a"}', values: 0x10 5000x10 }
      - { series: 'leasehold_slow_seconds{agent="a",kind="disk"}', values: 0x10 2x10 }
      - { series: 'leasehold_cut_link{agent="a",target="b"}', values: 0x10 1x10 }
      - { series: 'leasehold_memory_used_bytes{agent="a"}', values: 70x10 90x10 }
      - { series: 'leasehold_memory_budget_bytes{agent="a"}', values: 100x21 }
      - { series: 'leasehold_disk_used_bytes{agent="a"}', values: 1000000x21 }
      - { series: 'leasehold_disk_free_bytes{agent="a"}', values: 2000000000x10 500000000x10 }
      # 14 days and 15 minutes after the start.
      - { series: 'leasehold_certificate_expiry_timestamp_seconds{agent="a"}', values: 1210500x21 }
      - { series: 'leasehold_expired_total{reason="holder_silent"}', values: 0x10 1x10 }
      - { series: 'leasehold_expired_total{reason="revoked"}', values: 0+1x21 }
      - { series: 'leasehold_commit_seconds_bucket{le="0.1"}', values: 0+10x10 100x10 }
      - { series: 'leasehold_commit_seconds_bucket{le="1"}', values: 0+10x21 }
      - { series: 'leasehold_commit_seconds_bucket{le="+Inf"}', values: 0+10x21 }
      - { series: 'leasehold_clock_anomalies_total{kind="stalled"}', values: 0x10 1x10 }
      - { series: 'leasehold_renewals_total{outcome="unanswered"}', values: 0x10 1+1x10 }
      - { series: leasehold_overload_total, values: 0x10 1+1x10 }
      - { series: leasehold_late_renewals_total, values: 0x10 1+1x10 }
      - { series: 'leasehold_ended_total{reason="renewal_timeout"}', values: 0x18 1x2 }
      - { series: 'leasehold_job_failed{instance="a",name="invoices"}', values: 0x10 1x10 }
      - { series: 'leasehold_job_failed{instance="b",name="invoices"}', values: 0x10 1x10 }
      - { series: 'leasehold_job_overdue{instance="a",name="backup"}', values: 0x10 1x10 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LeaseholdAgentNotReady"}', value: 1 }
          - { labels: '{alertname="LeaseholdNoLeader"}', value: 1 }
          - { labels: '{alertname="LeaseholdFailureToleranceLow"}', value: 1 }
          - { labels: '{alertname="LeaseholdMemberSilent"}', value: 1 }
          - { labels: '{alertname="LeaseholdFrequentElections"}', value: 1 }
          - { labels: '{alertname="LeaseholdAgentBehind"}', value: 1 }
          - { labels: '{alertname="LeaseholdSlowPart"}', value: 1 }
          - { labels: '{alertname="LeaseholdCutLink"}', value: 1 }
          - { labels: '{alertname="LeaseholdMemoryLow"}', value: 1 }
          - { labels: '{alertname="LeaseholdDiskFull"}', value: 1 }
          - { labels: '{alertname="LeaseholdCertificateExpires"}', value: 1 }
          - { labels: '{alertname="LeaseholdLeaseExpired"}', value: 1 }
          - { labels: '{alertname="LeaseholdJobFailed"}', value: 1 }
          - { labels: '{alertname="LeaseholdJobOverdue"}', value: 1 }
          - { labels: '{alertname="LeaseholdLeaseLost"}', value: 1 }
          - { labels: '{alertname="LeaseholdSlowCommits"}', value: 1 }
          - { labels: '{alertname="LeaseholdOverloaded"}', value: 1 }
          - { labels: '{alertname="LeaseholdClockAnomaly"}', value: 1 }
          - { labels: '{alertname="LeaseholdRenewalsUnanswered"}', value: 1 }
          - { labels: '{alertname="LeaseholdRenewalsLate"}', value: 1 }
  - name: a cluster without any metrics has no leader
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="LeaseholdNoLeader"}', value: 1 }
