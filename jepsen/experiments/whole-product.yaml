name: whole-product
about: >
  Features and events, both drawn at random, meet one at a time. While a majority is healthy, every request, watch and
  lock waiter must get on in time. No replica that is up to date may be sent a snapshot, and no wrong clock may cost a
  key or a removal.
nodes: 4
seconds: 60
warm_up: 3s
quiet: 3s
hibernate_after: 2s
settings:
  - {node: 2, key: raft.election_min, value: 800ms}
  - {node: 3, key: raft.election_max, value: 1700ms}
draw: 5
workloads:
  - {workload: progress, rate: 30, always: true}
  - {workload: register, clients: 3, rate: 20, always: true}
  - {workload: expiry, rate: 30, always: true}
  - {workload: snapshot, clients: 3, rate: 20, always: true}
  - {workload: index, clients: 3, rate: 15, always: true}
  - {workload: consumer, clients: 4, rate: 24, always: true}
  - {workload: webhook, clients: 2, rate: 16, always: true}
  - {workload: converted-register, clients: 2, rate: 5, always: true}
  - {workload: large-register, clients: 2, rate: 2}
  - {workload: retry, clients: 3, rate: 15}
  - {workload: scan, clients: 2, rate: 10}
  - {workload: sessions, clients: 3, rate: 15}
  - {workload: ap-register, clients: 3, rate: 20}
  - {workload: ap-set, clients: 3, rate: 15}
  - {workload: ap-counter, clients: 3, rate: 15}
  - {workload: watch, clients: 3, rate: 20}
  - {workload: ap-watch, clients: 3, rate: 20}
  - {workload: cache, rate: 40}
  - {workload: ap-cache, rate: 40}
  - {workload: aggregate, clients: 3, rate: 15}
  - {workload: list-append, clients: 3, rate: 15}
  - {workload: bank, clients: 3, rate: 15}
  - {workload: mutex, clients: 3, rate: 10}
  - {workload: http-register, clients: 4, rate: 15}
  - {workload: redis-increment, clients: 4, rate: 15}
  - {workload: redis-script, clients: 4, rate: 15}
  - {workload: redis-multi, clients: 2, rate: 2}
  - {workload: redis-lock, clients: 4, rate: 8}
  - {workload: redis-pubsub, clients: 4, rate: 12}
  - {workload: redis-queue, clients: 4, rate: 20}
  - {workload: redis-cache, clients: 4, rate: 8}
  - {workload: redis-shard-queue, clients: 4, rate: 20}
  - {workload: redis-pipeline, clients: 4, rate: 12}
  - {workload: redis-stream, clients: 4, rate: 20}
faults:
  - {fault: idle, target: all, every: 1s, hold: 1s..4s}
  - {fault: idle, target: after-load, every: 1s, hold: 1s}
  - {fault: bulk-load, every: 1s, hold: 1s}
  - {fault: kill, target: one, every: 3s, hold: 1s..6s}
  - {fault: kill, target: leader, every: 3s, hold: 1s..6s}
  - {fault: pause, target: one, every: 2s, hold: 7s..9s}
  - {fault: partition, target: one, every: 2s, hold: 5s..9s}
  - {fault: hold-lane, target: one, every: 2s, hold: 1s..3s}
  - {fault: hold-lane, target: deposed-leader, every: 2s, hold: 2s..3s}
  - {fault: low-disk, target: one, every: 2s, hold: 9s..11s}
  - {fault: slow-sync, target: one, delay: 300ms, every: 2s, hold: 6s..9s}
  - {fault: partition, target: leader-link, every: 2s, hold: 6s..9s}
  - {fault: degrade-links, target: one, bandwidth_mbit: 20, every: 2s, hold: 4s..6s}
  - {fault: damage-table, target: one, every: 2s, hold: 3s}
  - {fault: bulk-readers, target: busy, every: 1s, hold: 3s}
  - {fault: bulk-readers, target: stalled, every: 1s, hold: 3s}
  - {fault: move, target: replica, every: 1s, hold: 2s}
  - {fault: move, target: lead, every: 1s, hold: 1s}
  - {fault: split, target: several, every: 1s, hold: 1s}
  - {fault: convert, target: mode, every: 1s, hold: 1s}
  - {fault: convert, target: reshard, every: 1s, hold: 1s}
  - {fault: leaders, every: 1s, hold: 2s}
  - {fault: drain, every: 1s, hold: 4s..8s}
  - {fault: clock-boot, target: one, every: 2s, hold: 12s..15s}
  - {fault: clock-boot, target: pair, every: 3s, hold: 10s..14s}
  - {fault: drop-keyspace, every: 1s, hold: 1s..3s}
  - {fault: backup-restore, every: 1s, hold: 1s}
  - {fault: export-import, every: 1s, hold: 1s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: error_percent, below: 20}
