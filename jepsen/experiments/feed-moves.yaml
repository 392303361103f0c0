name: feed-moves
about: >
  Watches, near caches and aggregates, in CP and AP, and index lookups, while replicas move between four nodes, nodes are
  drained and killed, and links are cut.
nodes: 4
seconds: 60
overlap: true
workloads:
  - {workload: watch, rate: 60}
  - {workload: ap-watch, rate: 60}
  - {workload: cache, rate: 120}
  - {workload: ap-cache, rate: 120}
  - {workload: aggregate, rate: 40}
  - {workload: ap-aggregate, rate: 40}
  - {workload: index, rate: 40}
faults:
  - {fault: move, target: replica, every: 3s, hold: 1s..3s}
  - {fault: drain, every: 15s, hold: 8s..12s}
  - {fault: kill, target: one, every: 12s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 20}
