name: redis
about: >
  Scripts, pipelines, large MULTI, locks, queues, streams and Pub/Sub through every node's Redis port, while one node at
  a time fails or replies late. No transaction is applied twice or in part, a full cache keeps its locks and queues, no
  element of a queue or stream is lost or delivered twice, and messages arrive at most once and in order.
nodes: 4
seconds: 60
warm_up: 3s
quiet: 3s
hibernate_after: 2s
draw: 4
workloads:
  - {workload: redis-script, clients: 3, rate: 9}
  - {workload: redis-multi, clients: 2, rate: 2}
  - {workload: redis-lock, clients: 4, rate: 8}
  - {workload: redis-pubsub, clients: 4, rate: 12}
  - {workload: redis-queue, clients: 4, rate: 20}
  - {workload: redis-cache, clients: 4, rate: 8}
  - {workload: redis-shard-queue, clients: 4, rate: 20, always: true}
  - {workload: redis-pipeline, clients: 4, rate: 12, always: true}
  - {workload: redis-stream, clients: 4, rate: 20, always: true}
faults:
  - {fault: kill, target: one, every: 3s, hold: 1s..6s}
  - {fault: kill, target: leader, every: 3s, hold: 1s..6s}
  - {fault: pause, target: one, every: 2s, hold: 7s..9s}
  - {fault: partition, target: one, every: 2s, hold: 5s..9s}
  - {fault: hold-lane, target: one, every: 2s, hold: 1s..3s}
  - {fault: hold-lane, target: requests, every: 2s, hold: 1s..3s}
  - {fault: hold-lane, target: deposed-leader, every: 2s, hold: 2s..3s}
  - {fault: clock-boot, target: one, every: 2s, hold: 12s..15s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: error_percent, below: 20}
