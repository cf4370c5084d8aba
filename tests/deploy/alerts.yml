# Unit tests of deploy/metrics/rules.yml for `promtool test rules`. tests/deploy.rs runs them if promtool is installed.
rule_files: [rules.yml]
evaluation_interval: 5s
tests:
  # All nodes die after a minute. Their own metrics are gone then, so only `up` can raise an alert.
  - interval: 5s
    input_series:
      - { series: 'up{job="plimsoll", instance="a"}', values: "1x12 0x60" }
      - { series: 'up{job="plimsoll", instance="b"}', values: "1x12 0x60" }
      - { series: 'up{job="plimsoll", instance="c"}', values: "1x12 0x60" }
      - { series: 'plimsoll_raft_is_leader{job="plimsoll", instance="a", lane="0", shard="0"}', values: "1x12 stale" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PlimsollQuorumLost }
      - eval_time: 1m30s
        alertname: PlimsollQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll }
            exp_annotations: { summary: "Only 0 nodes of plimsoll answer: no quorum, no submit commits." }
  # One of three nodes dies: only a warning.
  - interval: 5s
    input_series:
      - { series: 'up{job="plimsoll", instance="a"}', values: "1x12 0x60" }
      - { series: 'up{job="plimsoll", instance="b"}', values: "1x72" }
      - { series: 'up{job="plimsoll", instance="c"}', values: "1x72" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PlimsollQuorumLost }
      - eval_time: 1m30s
        alertname: PlimsollNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, instance: a }
            exp_annotations: { summary: "a does not answer: its process or machine is down, or the network." }
  # Prometheus reaches only a follower, which hears its leader: no outage.
  - interval: 5s
    input_series:
      - { series: 'up{job="plimsoll", instance="a"}', values: "1x72" }
      - { series: 'up{job="plimsoll", instance="b"}', values: "0x72" }
      - { series: 'up{job="plimsoll", instance="c"}', values: "0x72" }
      - { series: 'plimsoll_raft_is_leader{job="plimsoll", instance="a", lane="0", shard="0"}', values: "0x72" }
      - { series: 'plimsoll_health_ready{job="plimsoll", instance="a"}', values: "1x24 0x48" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PlimsollQuorumLost }
      - { eval_time: 2m, alertname: PlimsollShardWithoutLeader }
      - eval_time: 3m
        alertname: PlimsollQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll }
            exp_annotations: { summary: "Only 1 nodes of plimsoll answer: no quorum, no submit commits." }
  # All nodes answer, but two of them reject the third. Later the leader's log is full.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", lane="0", problem="rejected", effect="node_outage", member="3"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="b", lane="0", problem="rejected", effect="node_outage", member="3"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", lane="0", problem="no_spare", effect="warning"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="b", lane="0", problem="log_damaged", effect="warning", member="2"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", lane="0", problem="log_filling", effect="warning", member="1"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="c", lane="0", problem="no_leader_reached", effect="unknown"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", lane="0", problem="no_room", effect="outage"}', values: "_x30 1x42" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PlimsollCannotCommit }
      - eval_time: 2m
        alertname: PlimsollNodeCannotServe
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, problem: rejected, member: "3" }
            exp_annotations: { summary: "Node 3 of plimsoll cannot serve: rejected. Run `plimsoll status`." }
      - eval_time: 2m
        alertname: PlimsollNotWell
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, problem: no_spare }
            exp_annotations: { summary: "plimsoll is not well: no_spare. Run `plimsoll status`." }
          - exp_labels: { severity: warning, job: plimsoll, problem: log_damaged, member: "2" }
            exp_annotations: { summary: "plimsoll is not well: log_damaged at node 2. Run `plimsoll status`." }
      - eval_time: 3m
        alertname: PlimsollCannotCommit
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll, problem: no_room }
            exp_annotations: { summary: "Records of plimsoll cannot commit: no_room. Run `plimsoll status`." }
  # The RDMA cable of node 1 is out, which two nodes report.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", lane="0", problem="fallback_link", effect="warning", member="1"}', values: "1x72" }
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="b", lane="0", problem="fallback_link", effect="warning", member="1"}', values: "1x72" }
    alert_rule_test:
      - { eval_time: 30s, alertname: PlimsollPreferredLinkUnused }
      - { eval_time: 2m, alertname: PlimsollNotWell }
      - eval_time: 2m
        alertname: PlimsollPreferredLinkUnused
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, member: "1" }
            exp_annotations: { summary: "Node 1 of plimsoll is not reached over the preferred link. Run `plimsoll status`." }
  # Prometheus has no Plimsoll targets.
  - interval: 5s
    input_series: [{ series: 'up{job="other", instance="a"}', values: "1x72" }]
    alert_rule_test:
      - eval_time: 2m
        alertname: PlimsollNotMonitored
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Prometheus scrapes no Plimsoll node: no other alert can fire." }
  # One shard has no leader in one cluster, but has one in another.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_raft_is_leader{job="plimsoll-a", instance="a", lane="0", shard="3"}', values: "1x12 0x60" }
      - { series: 'plimsoll_raft_is_leader{job="plimsoll-b", instance="b", lane="0", shard="3"}', values: "1x72" }
    alert_rule_test:
      - eval_time: 1m30s
        alertname: PlimsollShardWithoutLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll-a, shard: "3" }
            exp_annotations: { summary: "No node leads shard 3 of plimsoll-a: no submit commits there." }
  # The clock of one node is two minutes ahead.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_clock_seconds{job="plimsoll", instance="a"}', values: "120+5x72" }
      - { series: 'plimsoll_clock_seconds{job="plimsoll", instance="b"}', values: "1+5x72" }
    alert_rule_test:
      - eval_time: 2m
        alertname: PlimsollClockWrong
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, instance: a }
            exp_annotations: { summary: "The clock of a is 2m 0s off that of Prometheus." }
  # A disk confirms no writes, with writes in flight.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_log_writes_in_flight{job="plimsoll", instance="a", lane="0"}', values: "1x72" }
      - { series: 'plimsoll_log_writes_total{job="plimsoll", instance="a", lane="0"}', values: "0+50x12 600x60" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PlimsollDiskHangs }
      - eval_time: 2m
        alertname: PlimsollDiskHangs
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll, instance: a, lane: "0" }
            exp_annotations: { summary: "The disk of lane 0 of a confirms no write." }
  - interval: 5s
    input_series:
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", effect="unknown", problem="two_clusters"}', values: "1x12" }
    alert_rule_test:
      - eval_time: 30s
        alertname: PlimsollTwoClusters
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll }
            exp_annotations: { summary: "Two clusters have the name of plimsoll. Stop the Kafka clients, and run `plimsoll status`." }
  - interval: 5s
    input_series:
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", effect="warning", problem="tables_differ", member="2"}', values: "1x12" }
    alert_rule_test:
      - eval_time: 30s
        alertname: PlimsollTablesDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll, problem: tables_differ, member: "2" }
            exp_annotations: { summary: "The engine of node 2 of plimsoll has other tables than its peers. Run `plimsoll status`." }
  - interval: 5s
    input_series:
      - { series: 'plimsoll_health_problem{job="plimsoll", instance="a", effect="node_outage", problem="directory_lost", member="2"}', values: "1x12" }
    alert_rule_test:
      - eval_time: 30s
        alertname: PlimsollDataAtRisk
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll, problem: directory_lost, member: "2" }
            exp_annotations: { summary: "Node 2 of plimsoll reports directory_lost. Stop no node or engine, and run `plimsoll status`." }
  # One log fills up within the hour, another one within days. A third log is on its way to the next checkpoint.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_log_pinned_bytes{job="plimsoll", instance="c", lane="0"}', values: "100+2x72" }
      - { series: 'plimsoll_log_capacity_bytes{job="plimsoll", instance="c", lane="0"}', values: "1000x72" }
      - { series: 'plimsoll_log_pinned_bytes{job="plimsoll", instance="a", lane="0"}', values: "500+1x72" }
      - { series: 'plimsoll_log_capacity_bytes{job="plimsoll", instance="a", lane="0"}', values: "1000x72" }
      - { series: 'plimsoll_log_pinned_bytes{job="plimsoll", instance="b", lane="0"}', values: "500+0.1x72" }
      - { series: 'plimsoll_log_capacity_bytes{job="plimsoll", instance="b", lane="0"}', values: "1000x72" }
    alert_rule_test:
      - eval_time: 3m
        alertname: PlimsollLogFullSoon
        exp_alerts:
          - exp_labels: { severity: critical, job: plimsoll, instance: a, lane: "0" }
            exp_annotations: { summary: "The log of lane 0 of a will reject submits within an hour." }
  # 2 % of the writes of one disk take between 64 and 128 ms. Another disk is fast.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_stage_seconds_bucket{job="plimsoll", instance="a", lane="0", stage="disk", le="0.064"}', values: "0+98x72" }
      - { series: 'plimsoll_stage_seconds_bucket{job="plimsoll", instance="a", lane="0", stage="disk", le="0.128"}', values: "0+100x72" }
      - { series: 'plimsoll_stage_seconds_bucket{job="plimsoll", instance="a", lane="0", stage="disk", le="+Inf"}', values: "0+100x72" }
      - { series: 'plimsoll_stage_seconds_bucket{job="plimsoll", instance="b", lane="0", stage="disk", le="0.001"}', values: "0+100x72" }
      - { series: 'plimsoll_stage_seconds_bucket{job="plimsoll", instance="b", lane="0", stage="disk", le="+Inf"}', values: "0+100x72" }
    alert_rule_test:
      - eval_time: 3m
        alertname: PlimsollDiskSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, instance: a, lane: "0" }
            exp_annotations: { summary: "1 % of the writes of a take over 96ms. `plimsoll why` shows whether commits wait for it." }
  # A follower stops to receive entries of shard 0. In shard 1, it is only scraped earlier than its leader.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_raft_commit_index{job="plimsoll", instance="a", lane="0", shard="0"}', values: "0+1000x72" }
      - { series: 'plimsoll_raft_last_index{job="plimsoll", instance="a", lane="0", shard="0"}', values: "0+1000x72" }
      - { series: 'plimsoll_raft_commit_index{job="plimsoll", instance="b", lane="0", shard="0"}', values: "0x72" }
      - { series: 'plimsoll_raft_last_index{job="plimsoll", instance="b", lane="0", shard="0"}', values: "0x72" }
      - { series: 'plimsoll_raft_commit_index{job="plimsoll", instance="a", lane="0", shard="1"}', values: "40000+50000x72" }
      - { series: 'plimsoll_raft_last_index{job="plimsoll", instance="b", lane="0", shard="1"}', values: "0+50000x72" }
    alert_rule_test:
      - eval_time: 3m
        alertname: PlimsollFollowerBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: plimsoll, instance: b, lane: "0", shard: "0" }
            exp_annotations: { summary: "b lacks 30000 entries of shard 0." }
  # A backup has each of its problems.
  - interval: 5s
    input_series:
      - { series: 'plimsoll_backup_lag_seconds{job="backup-plimsoll", instance="a"}', values: "0+5x72" }
      - { series: 'up{job="backup-plimsoll", instance="a"}', values: "0x72" }
      - { series: 'plimsoll_backup_gaps_total{job="backup-plimsoll", instance="a"}', values: "0x10 1x60" }
      - { series: 'plimsoll_backup_full_failures{job="backup-plimsoll", instance="a"}', values: "3x72" }
    alert_rule_test:
      - eval_time: 3m
        alertname: PlimsollBackupLags
        exp_alerts:
          - exp_labels: { severity: warning, job: backup-plimsoll, instance: a }
            exp_annotations: { summary: "The backup at a lacks the commits of over a minute. Its log has the cause." }
      - eval_time: 3m
        alertname: PlimsollBackupDown
        exp_alerts:
          - exp_labels: { severity: warning, job: backup-plimsoll, instance: a }
            exp_annotations: { summary: "The backup at a does not answer. Start it before the log overtakes it." }
      - eval_time: 3m
        alertname: PlimsollBackupGap
        exp_alerts:
          - exp_labels: { severity: warning, job: backup-plimsoll, instance: a }
            exp_annotations: { summary: "The backup at a has missed entries. `plimsoll backup --moments` shows the gap." }
      - eval_time: 3m
        alertname: PlimsollFullBackupFails
        exp_alerts:
          - exp_labels: { severity: warning, job: backup-plimsoll, instance: a }
            exp_annotations: { summary: "The backup at a cannot add a full backup. Its log has the cause." }
