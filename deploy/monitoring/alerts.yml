# Alert rules for Kvorum. Each cluster needs a scrape job of its own, whose name contains "kvorum".
# The pages that the runbook lines name are in docs/operations.
groups:
  - name: kvorum
    rules:
      - alert: KvorumNodeDown
        expr: up{job=~".*kvorum.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.instance }} does not answer.'
          runbook: 'Restart it. If its disk is lost, run `kvctl node forget`; see troubleshooting.md.'
      - alert: KvorumNodeNotReady
        expr: kv_server_ready_state == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} is not ready.'
          runbook: Its /readyz gives the reasons; see monitoring.md.
      - alert: KvorumNodeRestarting
        expr: resets(kv_server_uptime_seconds[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} restarted more than twice in 30 minutes.'
          runbook: Read the last line of each run in its log, and look for kills by the kernel for lack of memory.
      - alert: KvorumPeerUnreachable
        expr: kv_consensus_peers_reachable < kv_consensus_peers_known
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} cannot reach all of its peers.'
          runbook: 'Find them with `kvctl cluster status`. If they run, check the network to their peer ports.'
      - alert: KvorumShardsUnderReplicated
        expr: max by (job) (kv_consensus_shards_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Shards have too few live replicas.
          runbook: 'Restart the node that is down, or wait for balance.replace_after; see `kvctl operator list`.'
      - alert: KvorumJournalPoisoned
        expr: kv_storage_journal_poisoned_state == 1
        labels: {severity: critical}
        annotations:
          summary: 'A disk write or sync failed on {{ $labels.instance }}.'
          runbook: Check the disk, then restart the node.
      - alert: KvorumReplicasDiffer
        expr: kv_consensus_hash_mismatches_total > 0
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.instance }} found replicas that differ.'
          runbook: 'Keep the data directories and follow "Replicas that differ" in troubleshooting.md.'
      - alert: KvorumDiskFull
        expr: kv_server_disk_full_state == 1
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.instance }} rejects new data for lack of space.'
          runbook: 'Delete data or add space; see "A full disk" in troubleshooting.md.'
      - alert: KvorumDamagedFile
        expr: kv_storage_damaged_state == 1 or increase(kv_storage_salvages_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} has found a damaged table file.'
          runbook: 'Check the disk, and run `kvctl doctor`; see troubleshooting.md.'
      - alert: KvorumSlowDisk
        expr: kv_consensus_slow_disk_state == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.instance }} is much slower than the others.'
          runbook: 'Check the disk, or drain the node; see troubleshooting.md.'
      - alert: KvorumBrokenLink
        expr: kv_consensus_broken_link_state == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} does not reach all nodes that are up.'
          runbook: 'Check the network to the nodes that `kvctl doctor` names; see troubleshooting.md.'
      - alert: KvorumDiskFillingUp
        expr: predict_linear(kv_server_disk_free_bytes[1h], 12 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full within 12 hours.'
          runbook: Add space or a node, or delete data; the dashboard shows which keyspace grows.
      - alert: KvorumWritesStalled
        expr: kv_storage_engine_stalled_state == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Compaction on {{ $labels.instance }} cannot keep up with writes.'
          runbook: Write less, or add nodes or faster disks.
      - alert: KvorumClockSkew
        expr: abs(kv_consensus_clock_offset_seconds) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clock of {{ $labels.instance }} is off by more than 250 ms.'
          runbook: Fix time synchronization. Beyond raft.clock_offset_max the node takes no writes.
      - alert: KvorumHighErrorRate
        expr: |
          sum by (job, keyspace) (rate(kv_keyspace_requests_total{outcome="error"}[5m]))
            / sum by (job, keyspace) (rate(kv_keyspace_requests_total{outcome!="refused"}[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'More than 1 % of the requests to {{ $labels.keyspace }} fail.'
          runbook: 'Run `kvctl doctor`. The outcomes of kv_server_requests_total tell overload from lost quorums.'
      - alert: KvorumHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, keyspace, le) (rate(kv_keyspace_request_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The p99 latency of {{ $labels.keyspace }} is above 250 ms.'
          runbook: Find the shard and the caller in the slow-request log, and the slow step in a trace.
      - alert: KvorumConsumerLagging
        expr: max by (job, consumer) (kv_consumer_lag_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Consumer {{ $labels.consumer }} is more than 5 minutes behind.'
          runbook: 'Run `kvctl consumer describe`, and check its workers or the receiver of its sink.'
      - alert: KvorumConsumerBacklogHalfFull
        expr: max by (job, consumer) (kv_consumer_backlog_ratio) >= 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Consumer {{ $labels.consumer }} has used half of its backlog. A full one refuses writes by default.'
          runbook: 'Let it catch up, or run `kvctl consumer drop`; see consumers.md.'
      - alert: KvorumConsumerRetrying
        expr: sum by (job, consumer) (kv_consumer_shards{state="retrying"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Consumer {{ $labels.consumer }} cannot deliver to its sink.'
          runbook: 'Run `kvctl doctor` for the cause, and check the receiver.'
      - alert: KvorumConsumerDeadLetters
        expr: max by (job, consumer) (kv_consumer_dead_letters) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Consumer {{ $labels.consumer }} has dead letters.'
          runbook: 'Correct the receiver, and run `kvctl consumer replay`.'
      - alert: KvorumConsumerFailed
        expr: sum by (job, consumer, state) (kv_consumer_shards{state=~"stopped|full|lost"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Consumer {{ $labels.consumer }} is {{ $labels.state }}.'
          runbook: 'Run `kvctl doctor` for the cause and the fix; see consumers.md.'
      - alert: KvorumBackupTooOld
        expr: min by (job, keyspace) (kv_backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The last good backup of {{ $labels.keyspace }} is older than 26 hours.'
          runbook: 'Read the log of the job that runs `kvctl backup create`, and run it by hand; see backup.md.'
      - alert: KvorumContinuousBackupStopped
        expr: min by (job, keyspace) (kv_backup_age_seconds * kv_backup_continuous) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The continuous backup of {{ $labels.keyspace }} has stopped or stalls.'
          runbook: 'Read the log of `kvctl backup create --continuous`, and start it again; see backup.md.'
      - alert: KvorumNeverBackedUp
        expr: |
          count by (job, keyspace) (kv_keyspace_stored_bytes)
            unless count by (job, keyspace) (kv_backup_age_seconds)
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: 'Keyspace {{ $labels.keyspace }} has no backup.'
          runbook: 'Schedule `kvctl backup create`, or silence this for data that can be rebuilt; see backup.md.'
      - alert: KvorumCertificateExpiring
        expr: kv_server_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The {{ $labels.port }} certificate of {{ $labels.instance }} expires within 14 days.'
          runbook: 'Its log names the file; replace it, and the node reloads it. See "Rotation" in security.md.'
      - alert: KvorumClientCertificateExpiring
        expr: kv_server_expiring_client_certificates > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'A client of {{ $labels.instance }} uses a certificate that is about to expire.'
          runbook: 'Its log names the user; run `kvctl cert issue USER --dir DIR --renew`.'
      - alert: KvorumCredentialsNotReloaded
        expr: kv_server_credentials_reload_failed == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} cannot use a changed certificate or key file.'
          runbook: Its log says why. Correct the file before the node restarts.
      - alert: KvorumAuditLogFailing
        expr: kv_server_audit_failing == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.instance }} cannot write its audit log.'
          runbook: Its log says why. Check the path, permissions and disk of audit.file.
      - alert: KvorumAuditEventsDropped
        expr: increase(kv_server_audit_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.instance }} could not record audit events.'
          runbook: Check the disk of audit.file.
