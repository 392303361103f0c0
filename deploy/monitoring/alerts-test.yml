# Unit tests of alerts.yml, for `promtool test rules`. The series of n2 and of the keyspace quiet must not fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="kvorum",instance="n1"}', values: 0x60}
      - {series: 'up{job="kvorum",instance="n2"}', values: 1 0 1x58}
      - {series: 'up{job="other",instance="n3"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumNodeDown
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 does not answer.
              runbook: 'Restart it. If its disk is lost, run `kvctl node forget`; see troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_server_ready_state{job="kvorum",instance="n1"}', values: 0x60}
      - {series: 'kv_server_ready_state{job="kvorum",instance="n2"}', values: 0x3 1x56}
    alert_rule_test:
      - alertname: KvorumNodeNotReady
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 is not ready.
              runbook: Its /readyz gives the reasons; see monitoring.md.
  - interval: 1m
    input_series:
      - {series: 'kv_server_uptime_seconds{job="kvorum",instance="n1"}', values: 0+60x20 0+60x5 0+60x5 0+60x30}
      - {series: 'kv_server_uptime_seconds{job="kvorum",instance="n2"}', values: 0+60x30 0+60x30}
    alert_rule_test:
      - alertname: KvorumNodeRestarting
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 restarted more than twice in 30 minutes.
              runbook: Read the last line of each run in its log, and look for kills by the kernel for lack of memory.
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_peers_reachable{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_consensus_peers_known{job="kvorum",instance="n1"}', values: 2x60}
      - {series: 'kv_consensus_peers_reachable{job="kvorum",instance="n2"}', values: 2x60}
      - {series: 'kv_consensus_peers_known{job="kvorum",instance="n2"}', values: 2x60}
    alert_rule_test:
      - alertname: KvorumPeerUnreachable
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 cannot reach all of its peers.
              runbook: 'Find them with `kvctl cluster status`. If they run, check the network to their peer ports.'
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_shards_under_replicated{job="kvorum",instance="n1"}', values: 4x60}
      - {series: 'kv_consensus_shards_under_replicated{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumShardsUnderReplicated
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum}
            exp_annotations:
              summary: Shards have too few live replicas.
              runbook: 'Restart the node that is down, or wait for balance.replace_after; see `kvctl operator list`.'
  - interval: 1m
    input_series:
      - {series: 'kv_storage_journal_poisoned_state{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_storage_journal_poisoned_state{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumJournalPoisoned
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: n1}
            exp_annotations:
              summary: A disk write or sync failed on n1.
              runbook: Check the disk, then restart the node.
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_hash_mismatches_total{job="kvorum",instance="n1"}', values: 0x5 1x55}
      - {series: 'kv_consensus_hash_mismatches_total{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumReplicasDiffer
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 found replicas that differ.
              runbook: 'Keep the data directories and follow "Replicas that differ" in troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_server_disk_full_state{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_server_disk_full_state{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumDiskFull
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 rejects new data for lack of space.
              runbook: 'Delete data or add space; see "A full disk" in troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_storage_salvages_total{job="kvorum",instance="n1"}', values: 0x30 1x30}
      - {series: 'kv_storage_salvages_total{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumDamagedFile
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 has found a damaged table file.
              runbook: 'Check the disk, and run `kvctl doctor`; see troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_slow_disk_state{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_consensus_slow_disk_state{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumSlowDisk
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: The disk of n1 is much slower than the others.
              runbook: 'Check the disk, or drain the node; see troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_broken_link_state{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_consensus_broken_link_state{job="kvorum",instance="n2"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumBrokenLink
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 does not reach all nodes that are up.
              runbook: 'Check the network to the nodes that `kvctl doctor` names; see troubleshooting.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_server_disk_free_bytes{job="kvorum",instance="n1"}', values: 100000-1000x60}
      - {series: 'kv_server_disk_free_bytes{job="kvorum",instance="n2"}', values: 100000-10x60}
    alert_rule_test:
      - alertname: KvorumDiskFillingUp
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: The disk of n1 will be full within 12 hours.
              runbook: Add space or a node, or delete data; the dashboard shows which keyspace grows.
  - interval: 1m
    input_series:
      - {series: 'kv_storage_engine_stalled_state{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_storage_engine_stalled_state{job="kvorum",instance="n2"}', values: 0x44 1 0x15}
    alert_rule_test:
      - alertname: KvorumWritesStalled
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Compaction on n1 cannot keep up with writes.
              runbook: Write less, or add nodes or faster disks.
  - interval: 1m
    input_series:
      - {series: 'kv_consensus_clock_offset_seconds{job="kvorum",instance="n1"}', values: -0.3+0x60}
      - {series: 'kv_consensus_clock_offset_seconds{job="kvorum",instance="n2"}', values: 0.1+0x60}
    alert_rule_test:
      - alertname: KvorumClockSkew
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: The clock of n1 is off by more than 250 ms.
              runbook: Fix time synchronization. Beyond raft.clock_offset_max the node takes no writes.
  - interval: 1m
    input_series:
      - series: 'kv_keyspace_requests_total{job="kvorum",instance="n1",keyspace="orders",outcome="error"}'
        values: 0+5x60
      - series: 'kv_keyspace_requests_total{job="kvorum",instance="n1",keyspace="orders",outcome="ok"}'
        values: 0+95x60
      - series: 'kv_keyspace_requests_total{job="kvorum",instance="n1",keyspace="quiet",outcome="error"}'
        values: 0+1x60
      - series: 'kv_keyspace_requests_total{job="kvorum",instance="n1",keyspace="quiet",outcome="refused"}'
        values: 0+900x60
      - series: 'kv_keyspace_requests_total{job="kvorum",instance="n1",keyspace="quiet",outcome="ok"}'
        values: 0+999x60
    alert_rule_test:
      - alertname: KvorumHighErrorRate
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, keyspace: orders}
            exp_annotations:
              summary: More than 1 % of the requests to orders fail.
              runbook: 'Run `kvctl doctor`. The outcomes of kv_server_requests_total tell overload from lost quorums.'
  - interval: 1m
    input_series:
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="orders",le="0.25"}'
        values: 0+90x60
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="orders",le="1"}'
        values: 0+100x60
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="orders",le="+Inf"}'
        values: 0+100x60
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="quiet",le="0.25"}'
        values: 0+100x60
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="quiet",le="1"}'
        values: 0+100x60
      - series: 'kv_keyspace_request_seconds_bucket{job="kvorum",instance="n1",keyspace="quiet",le="+Inf"}'
        values: 0+100x60
    alert_rule_test:
      - alertname: KvorumHighLatency
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, keyspace: orders}
            exp_annotations:
              summary: The p99 latency of orders is above 250 ms.
              runbook: Find the shard and the caller in the slow-request log, and the slow step in a trace.
  - interval: 1m
    input_series:
      - {series: 'kv_backup_age_seconds{job="kvorum",instance="n1",keyspace="orders"}', values: 100000+60x60}
      - {series: 'kv_backup_age_seconds{job="kvorum",instance="n1",keyspace="quiet"}', values: 86400+60x60}
      - {series: 'kv_backup_age_seconds{job="kvorum",instance="n1",keyspace="carts"}', values: 0+60x60}
      - {series: 'kv_backup_continuous{job="kvorum",instance="n1",keyspace="carts"}', values: 1x60}
      - {series: 'kv_backup_continuous{job="kvorum",instance="n1",keyspace="quiet"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumContinuousBackupStopped
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, keyspace: carts}
            exp_annotations:
              summary: The continuous backup of carts has stopped or stalls.
              runbook: 'Read the log of `kvctl backup create --continuous`, and start it again; see backup.md.'
      - alertname: KvorumBackupTooOld
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, keyspace: orders}
            exp_annotations:
              summary: The last good backup of orders is older than 26 hours.
              runbook: 'Read the log of the job that runs `kvctl backup create`, and run it by hand; see backup.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_keyspace_stored_bytes{job="kvorum",instance="n1",keyspace="orders"}', values: 9x1500}
      - {series: 'kv_keyspace_stored_bytes{job="kvorum",instance="n1",keyspace="quiet"}', values: 9x1500}
      - {series: 'kv_backup_age_seconds{job="kvorum",instance="n1",keyspace="quiet"}', values: 60x1500}
    alert_rule_test:
      - alertname: KvorumNeverBackedUp
        eval_time: 25h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, keyspace: orders}
            exp_annotations:
              summary: Keyspace orders has no backup.
              runbook: 'Schedule `kvctl backup create`, or silence this for data that can be rebuilt; see backup.md.'
  - interval: 1m
    input_series:
      - series: 'kv_server_certificate_expiry_timestamp_seconds{job="kvorum",instance="n1",port="client"}'
        values: 864000x60
      - series: 'kv_server_certificate_expiry_timestamp_seconds{job="kvorum",instance="n2",port="client"}'
        values: 8640000x60
      - series: 'kv_server_certificate_expiry_timestamp_seconds{job="kvorum",instance="n1",port="client_ca"}'
        values: 864000x60
    alert_rule_test:
      - alertname: KvorumCertificateExpiring
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1, port: client}
            exp_annotations:
              summary: The client certificate of n1 expires within 14 days.
              runbook: 'Its log names the file; replace it, and the node reloads it. See "Rotation" in security.md.'
          - exp_labels: {severity: warning, job: kvorum, instance: n1, port: client_ca}
            exp_annotations:
              summary: The client_ca certificate of n1 expires within 14 days.
              runbook: 'Its log names the file; replace it, and the node reloads it. See "Rotation" in security.md.'
  - interval: 1m
    input_series:
      - {series: 'kv_server_expiring_client_certificates{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_server_expiring_client_certificates{job="kvorum",instance="n2"}', values: 0x44 1 0x15}
    alert_rule_test:
      - alertname: KvorumClientCertificateExpiring
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: A client of n1 uses a certificate that is about to expire.
              runbook: 'Its log names the user; run `kvctl cert issue USER --dir DIR --renew`.'
  - interval: 1m
    input_series:
      - {series: 'kv_server_credentials_reload_failed{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_server_credentials_reload_failed{job="kvorum",instance="n2"}', values: 0x44 1 0x15}
    alert_rule_test:
      - alertname: KvorumCredentialsNotReloaded
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 cannot use a changed certificate or key file.
              runbook: Its log says why. Correct the file before the node restarts.
  - interval: 1m
    input_series:
      - {series: 'kv_server_audit_failing{job="kvorum",instance="n1"}', values: 1x60}
      - {series: 'kv_server_audit_failing{job="kvorum",instance="n2"}', values: 0x44 1 0x15}
    alert_rule_test:
      - alertname: KvorumAuditLogFailing
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 cannot write its audit log.
              runbook: Its log says why. Check the path, permissions and disk of audit.file.
  - interval: 1m
    input_series:
      - {series: 'kv_server_audit_dropped_total{job="kvorum",instance="n1"}', values: 0x40 3x20}
      - {series: 'kv_server_audit_dropped_total{job="kvorum",instance="n2"}', values: 0 3x59}
    alert_rule_test:
      - alertname: KvorumAuditEventsDropped
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, instance: n1}
            exp_annotations:
              summary: Node n1 could not record audit events.
              runbook: Check the disk of audit.file.
  - interval: 1m
    input_series:
      - {series: 'kv_consumer_lag_seconds{job="kvorum",instance="n1",consumer="mailer"}', values: 0+60x60}
      - {series: 'kv_consumer_lag_seconds{job="kvorum",instance="n2",consumer="quiet"}', values: 1x60}
      - {series: 'kv_consumer_backlog_ratio{job="kvorum",instance="n1",consumer="mailer"}', values: 0.6x60}
      - {series: 'kv_consumer_backlog_ratio{job="kvorum",instance="n2",consumer="quiet"}', values: 0.1x60}
      - {series: 'kv_consumer_shards{job="kvorum",instance="n1",consumer="mailer",state="lost"}', values: 1x60}
      - {series: 'kv_consumer_shards{job="kvorum",instance="n2",consumer="quiet",state="active"}', values: 4x60}
      - {series: 'kv_consumer_shards{job="kvorum",instance="n1",consumer="hook",state="retrying"}', values: 1x60}
      - {series: 'kv_consumer_dead_letters{job="kvorum",instance="n1",consumer="hook"}', values: 3x60}
      - {series: 'kv_consumer_dead_letters{job="kvorum",instance="n2",consumer="quiet"}', values: 0x60}
    alert_rule_test:
      - alertname: KvorumConsumerBacklogHalfFull
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, consumer: mailer}
            exp_annotations:
              summary: Consumer mailer has used half of its backlog. A full one refuses writes by default.
              runbook: 'Let it catch up, or run `kvctl consumer drop`; see consumers.md.'
      - alertname: KvorumConsumerRetrying
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, consumer: hook}
            exp_annotations:
              summary: Consumer hook cannot deliver to its sink.
              runbook: 'Run `kvctl doctor` for the cause, and check the receiver.'
      - alertname: KvorumConsumerDeadLetters
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, consumer: hook}
            exp_annotations:
              summary: Consumer hook has dead letters.
              runbook: 'Correct the receiver, and run `kvctl consumer replay`.'
      - alertname: KvorumConsumerLagging
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum, consumer: mailer}
            exp_annotations:
              summary: Consumer mailer is more than 5 minutes behind.
              runbook: 'Run `kvctl consumer describe`, and check its workers or the receiver of its sink.'
      - alertname: KvorumConsumerFailed
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, consumer: mailer, state: lost}
            exp_annotations:
              summary: Consumer mailer is lost.
              runbook: 'Run `kvctl doctor` for the cause and the fix; see consumers.md.'
