# Alerts for a cluster of agents that serve `/metrics`. Load this file with `rule_files` in prometheus.yml. Each rule
# assumes one cluster: with several, add a label for the cluster to the targets, and group by it.
groups:
  - name: leasehold
    rules:
      - alert: LeaseholdAgentNotReady
        expr: leasehold_ready == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.agent }} can't serve: it hears no majority, lacks log entries, or has stopped"
          description: "Ask its /readyz for the reason."
      - alert: LeaseholdNoLeader
        expr: (sum(leasehold_leader * on (agent) leasehold_ready) or vector(0)) != 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader, so no lease can be acquired or renewed"
          description: "Start the missing agents, or check the network between them."
      - alert: LeaseholdFailureToleranceLow
        expr: max(leasehold_failure_tolerance) < max(leasehold_expected_failure_tolerance)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster survives fewer failures than it should: {{ $value }}"
          description: "Start the missing agents, or add others. `leasehold status` shows the voters."
      - alert: LeaseholdMemberSilent
        expr: max(leasehold_silent_members) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The number of members that the leader doesn't hear: {{ $value }}"
          description: "`leasehold members` shows which, and why. The cluster may not survive another failure."
      - alert: LeaseholdFrequentElections
        expr: max(changes(leasehold_term[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "The leader changes often"
          description: "`leasehold status` names the disks and links that are slow."
      - alert: LeaseholdSlowPart
        expr: max by (agent, kind, target) (leasehold_slow_seconds) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.kind }} of {{ $labels.agent }} {{ $labels.target }} takes {{ $value | humanizeDuration }}"
          description: "The cluster goes on, more slowly or without that agent. `leasehold status` says what to check."
      - alert: LeaseholdCutLink
        expr: leasehold_cut_link > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.agent }} reaches {{ $labels.target }} only through another agent"
          description: "Check routes and firewalls. The cluster may not survive the failure of that agent."
      - alert: LeaseholdAgentBehind
        expr: leasehold_behind > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.agent }} lacks {{ $value }} log entries, and doesn't catch up"
          description: "Check its disk and its link to the leader."
      - alert: LeaseholdMemoryLow
        expr: max(leasehold_memory_used_bytes / leasehold_memory_budget_bytes) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The leases take more than 80 % of the memory budget"
          description: "At 100 %, new leases are refused. Raise it with `leasehold memory-budget`."
      - alert: LeaseholdDiskFull
        expr: leasehold_disk_free_bytes < 4 * leasehold_disk_used_bytes or leasehold_disk_free_bytes < 1e9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.agent }} has only {{ $value | humanize1024 }}B left"
          description: "Free some space. An agent whose disk is full stops."
      - alert: LeaseholdCertificateExpires
        expr: leasehold_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.agent }} expires in {{ $value | humanizeDuration }}"
          description: "Issue a new one with `leasehold certs issue {{ $labels.agent }} --dir DIR --replace`, and copy it to the agent. If its log names an intermediate certificate, replace that one."
      - alert: LeaseholdSlowCommits
        expr: histogram_quantile(0.99, sum by (le) (rate(leasehold_commit_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "One of 100 acquires and releases takes longer than 0.5 s"
          description: "Check the disks of the agents, and the network between them."
      - alert: LeaseholdOverloaded
        expr: increase(leasehold_overload_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests, because it is overloaded"
          description: "See \"Overload\" in docs/troubleshooting.md."
      - alert: LeaseholdClockAnomaly
        expr: increase(leasehold_clock_anomalies_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The leader was stalled, or its clock went back"
          description: "Leases last longer than their ttl after that. Check the load of the machine, and whether its host pauses it."
      - alert: LeaseholdLeaseExpired
        expr: increase(leasehold_expired_total{reason!="revoked"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A holder or waiter stopped renewing, so its lease expired"
          description: "`leasehold history` shows which. It died, or was cut off."
      - alert: LeaseholdJobFailed
        expr: max by (name) (leasehold_job_failed) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The last run of the job {{ $labels.name }} has failed"
          description: "`leasehold jobs` shows its host and its exit code. Read the job's log there."
      - alert: LeaseholdJobOverdue
        expr: max by (name) (leasehold_job_overdue) == 1
        labels: { severity: warning }
        annotations:
          summary: "The job {{ $labels.name }} has not begun its next run"
          description: "`leasehold jobs` shows whether the last run hangs. If the job was removed, retire it with `--retire`."
      # The next three are for programs that hold leases, and export the metrics of the library.
      - alert: LeaseholdRenewalsUnanswered
        expr: increase(leasehold_renewals_total{outcome="unanswered"}[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Renewals of {{ $labels.instance }} get no answer"
          description: "Its leases are lost if this lasts for a ttl."
      - alert: LeaseholdRenewalsLate
        expr: increase(leasehold_late_renewals_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} renews leases when they have almost expired"
          description: "Check its load and its connection to the cluster, or use a longer ttl."
      - alert: LeaseholdLeaseLost
        expr: increase(leasehold_ended_total{reason="renewal_timeout"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lost a lease, because it could not renew it"
          description: "Check its connection to the cluster, and whether it was suspended."
