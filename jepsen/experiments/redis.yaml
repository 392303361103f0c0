name: redis
about: >
  Scripts, large MULTI, locks, queues and Pub/Sub on the Redis port, while one node at a time fails. No transaction is
  applied twice or in part, a lock has one holder even in a full cache, no element of a queue is lost or popped twice,
  and messages arrive at most once and in order.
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
faults:
  - {fault: kill, target: one, every: 3s, hold: 1s..6s}
  - {fault: kill, target: leader, every: 3s, hold: 1s..6s}
  - {fault: pause, target: one, every: 2s, hold: 7s..9s}
  - {fault: partition, target: one, every: 2s, hold: 5s..9s}
  - {fault: clock-boot, target: one, every: 2s, hold: 12s..15s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: error_percent, below: 20}
