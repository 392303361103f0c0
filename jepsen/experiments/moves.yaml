name: moves
about: >
  Replicas and leaders move between five nodes under load, and nodes are drained and recommissioned, while leaders are
  killed and links are cut.
nodes: 5
seconds: 60
overlap: true
workloads:
  - {workload: register, clients: 6, rate: 80}
  - {workload: set, clients: 4, rate: 40}
  - {workload: increment, clients: 4, rate: 40}
faults:
  - {fault: move, target: replica, every: 4s, hold: 1s..3s}
  - {fault: move, target: lead, every: 6s, hold: 1s}
  - {fault: drain, every: 15s, hold: 5s..10s}
  - {fault: kill, target: leader, every: 12s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 20}
