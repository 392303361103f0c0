name: feed
about: >
  Watches, near caches and aggregates, in CP and AP, while nodes are killed, paused and partitioned. No change is missed, no
  cached read is staler than its bound, and every total is that of the rows in its receipt.
nodes: 3
seconds: 60
workloads:
  - {workload: watch, rate: 60}
  - {workload: ap-watch, rate: 60}
  - {workload: cache, rate: 120}
  - {workload: ap-cache, rate: 120}
  - {workload: aggregate, rate: 40}
  - {workload: ap-aggregate, rate: 40}
faults:
  - {fault: kill, target: one, every: 6s, hold: 500ms..3s}
  - {fault: pause, target: one, every: 6s, hold: 1s..3s}
  - {fault: partition, target: one, every: 6s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 20}
