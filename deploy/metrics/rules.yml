# Alerts for Prometheus. Critical: submits fail or will fail soon. Warning: one more failure would be critical.
groups:
  - name: plimsoll
    # "for" is checked at this interval. The scrape interval must be the same: see prometheus.yml.
    interval: 5s
    rules:
      # The first three report the verdict of the nodes, which is also that of `plimsoll status` and /health/ready.
      - alert: PlimsollCannotCommit
        expr: max by (job, problem) (plimsoll_health_problem{effect="outage"})
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "Records of {{ $labels.job }} cannot commit: {{ $labels.problem }}. Run `plimsoll status`." }
      - alert: PlimsollNodeCannotServe
        expr: max by (job, problem, member) (plimsoll_health_problem{effect="node_outage"})
        for: 15s
        labels: { severity: warning }
        annotations: { summary: "Node {{ $labels.member }} of {{ $labels.job }} cannot serve: {{ $labels.problem }}. Run `plimsoll status`." }
      # A log that fills and an unused link have alerts of their own.
      - alert: PlimsollNotWell
        expr: max by (job, problem, member) (plimsoll_health_problem{effect="warning", problem!~"log_filling|fallback_link"})
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.job }} is not well: {{ $labels.problem }}{{ with $labels.member }} at node {{ . }}{{ end }}. Run `plimsoll status`." }
      # A ready node hears a leader of every shard. Only Prometheus is then unable to reach the other nodes.
      - alert: PlimsollQuorumLost
        expr: sum by (job) (up{job=~"plimsoll.*"}) <= count by (job) (up{job=~"plimsoll.*"}) / 2 unless on (job) plimsoll_health_ready == 1
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "Only {{ $value }} nodes of {{ $labels.job }} answer: no quorum, no submit commits." }
      - alert: PlimsollNodeDown
        expr: up{job=~"plimsoll.*"} == 0
        for: 15s
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} does not answer: its process or machine is down, or the network." }
      - alert: PlimsollNotMonitored
        expr: absent(up{job=~"plimsoll.*"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Prometheus scrapes no Plimsoll node: no other alert can fire." }
      - alert: PlimsollShardWithoutLeader
        expr: sum by (job, shard) (plimsoll_raft_is_leader{shard!=""}) == 0 unless on (job) plimsoll_health_ready == 1
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "No node leads shard {{ $labels.shard }} of {{ $labels.job }}: no submit commits there." }
      - alert: PlimsollNodeHearsNoLeader
        expr: plimsoll_shards_without_leader > 0
        for: 30s
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} hears no leader for {{ $value }} shards of lane {{ $labels.lane }}." }
      # A node without an engine is a supported third copy. PlimsollNotWell reports that no engine could take over.
      - alert: PlimsollEngineNotReady
        expr: sum by (job, instance) (plimsoll_health_engine{state=~"loading|behind"}) == 1
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The engine beside {{ $labels.instance }} loads, lags, hangs or has diverged, and cannot take over. See its log." }
      - alert: PlimsollCertificateExpires
        expr: plimsoll_certificate_validity_seconds < 30 * 86400
        labels: { severity: warning }
        annotations: { summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}." }
      - alert: PlimsollClientCertificateExpires
        expr: min by (job, client) (plimsoll_client_certificate_validity_seconds) < 30 * 86400
        labels: { severity: warning }
        annotations: { summary: "The certificate of the client {{ $labels.client }} expires in {{ $value | humanizeDuration }}." }
      - alert: PlimsollClockWrong
        expr: abs(plimsoll_clock_seconds - timestamp(plimsoll_clock_seconds)) > 5
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off that of Prometheus." }
      - alert: PlimsollLaneStandsStill
        expr: plimsoll_lane_up == 0
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "Lane {{ $labels.lane }} of {{ $labels.instance }} makes no progress." }
      - alert: PlimsollDiskHangs
        expr: plimsoll_log_writes_in_flight > 0 and rate(plimsoll_log_writes_total[30s]) == 0
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "The disk of lane {{ $labels.lane }} of {{ $labels.instance }} confirms no write." }
      - alert: PlimsollDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, lane, le) (rate(plimsoll_stage_seconds_bucket{stage="disk"}[1m]))) > 0.05
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "1 % of the writes of {{ $labels.instance }} take over {{ $value | humanizeDuration }}. `plimsoll why` shows whether commits wait for it." }
      - alert: PlimsollFollowerBehind
        # Nodes are scraped at different moments, so the offset must be longer than the interval between scrapes.
        expr: max by (job, shard) (plimsoll_raft_commit_index offset 30s) - on (job, shard) group_right () plimsoll_raft_last_index > 10000
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} lacks {{ $value }} entries of shard {{ $labels.shard }}." }
      - alert: PlimsollDiskHasNoSpace
        expr: plimsoll_disk_no_space == 1
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} has no disk space for the next segment of the log." }
      - alert: PlimsollLogDamaged
        expr: plimsoll_log_damaged == 1
        labels: { severity: warning }
        annotations: { summary: "A segment of lane {{ $labels.lane }} of {{ $labels.instance }} is damaged. Check the disk." }
      - alert: PlimsollLogNearlyFull
        expr: plimsoll_log_pinned_bytes / plimsoll_log_capacity_bytes > 0.75
        labels: { severity: warning }
        annotations: { summary: "The log of lane {{ $labels.lane }} is over 3/4 full. At 7/8 it rejects submits." }
      # An engine's log keeps growing to 30 %, where a checkpoint frees it.
      - alert: PlimsollLogFullSoon
        expr: predict_linear(plimsoll_log_pinned_bytes[15m], 3600) > 0.875 * plimsoll_log_capacity_bytes and plimsoll_log_pinned_bytes > 0.4 * plimsoll_log_capacity_bytes
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The log of lane {{ $labels.lane }} of {{ $labels.instance }} will reject submits within an hour." }
      # A removed node keeps its link, but is no problem.
      - alert: PlimsollPeerUnreached
        expr: sum by (job, instance, lane, peer) (plimsoll_link_taken) == 0 and on (job, instance, lane, peer) label_replace(plimsoll_health_problem, "peer", "$1", "member", "(.+)")
        for: 30s
        labels: { severity: warning }
        annotations: { summary: "No link of {{ $labels.instance }} reaches node {{ $labels.peer }}." }
      - alert: PlimsollPreferredLinkUnused
        expr: max by (job, member) (plimsoll_health_problem{problem="fallback_link"})
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Node {{ $labels.member }} of {{ $labels.job }} is not reached over the preferred link. Run `plimsoll status`." }
      - alert: PlimsollMemberContradicts
        expr: increase(plimsoll_raft_contradictions_total[5m]) > 0
        labels: { severity: critical }
        annotations: { summary: "A member contradicts what it acknowledged. Was an old copy of its data restored?" }
      - alert: PlimsollTablesDiffer
        expr: max by (job, problem, member) (plimsoll_health_problem{problem=~"engine_diverged|tables_differ"})
        labels: { severity: critical }
        annotations: { summary: "The engine of node {{ $labels.member }} of {{ $labels.job }} has other tables than its peers. Run `plimsoll status`." }
      - alert: PlimsollDataAtRisk
        expr: max by (job, problem, member) (plimsoll_health_problem{problem=~"entries_lost|directory_lost|checkpoint_lost|possible_loss"})
        for: 15s
        labels: { severity: critical }
        annotations: { summary: "Node {{ $labels.member }} of {{ $labels.job }} reports {{ $labels.problem }}. Stop no node or engine, and run `plimsoll status`." }
      - alert: PlimsollTwoClusters
        expr: max by (job) (plimsoll_health_problem{problem="two_clusters"})
        labels: { severity: critical }
        annotations: { summary: "Two clusters have the name of {{ $labels.job }}. Stop the Kafka clients, and run `plimsoll status`." }
      - alert: PlimsollLinesDropped
        expr: increase(plimsoll_log_lines_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations: { summary: "Log lines of {{ $labels.instance }} are lost: its standard error is blocked, or there were too many." }
      - alert: PlimsollBackupLags
        expr: plimsoll_backup_lag_seconds > 60
        for: 15s
        labels: { severity: warning }
        annotations: { summary: "The backup at {{ $labels.instance }} lacks the commits of over a minute. Its log has the cause." }
      - alert: PlimsollBackupDown
        expr: up{job=~"backup-plimsoll.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The backup at {{ $labels.instance }} does not answer. Start it before the log overtakes it." }
      - alert: PlimsollBackupGap
        expr: increase(plimsoll_backup_gaps_total[1d]) > 0
        labels: { severity: warning }
        annotations: { summary: "The backup at {{ $labels.instance }} has missed entries. `plimsoll backup --moments` shows the gap." }
      - alert: PlimsollFullBackupFails
        expr: plimsoll_backup_full_failures > 2
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The backup at {{ $labels.instance }} cannot add a full backup. Its log has the cause." }
