name: membership
about: >
  Two nodes join three, one as the replacement of a dead node. Nodes are drained and recommissioned, and replicas and
  leaders move, while processes are killed and links are cut.
nodes: 3
joiners: 2
seconds: 120
overlap: true
workloads:
  - {workload: register, clients: 6, rate: 60}
  - {workload: cas-register, clients: 4, rate: 40}
  - {workload: set, clients: 3, rate: 30}
  - {workload: retry, clients: 3, rate: 40}
faults:
  - {fault: join, every: 8s, hold: 1s}
  - {fault: move, target: replica, every: 6s, hold: 1s..5s}
  - {fault: move, target: lead, every: 10s, hold: 1s..3s}
  - {fault: drain, every: 25s, hold: 5s..15s}
  - {fault: replace, every: 40s, hold: 5s..10s}
  - {fault: kill, target: leader, every: 15s, hold: 500ms..3s}
  - {fault: kill, target: one, every: 15s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 20s, hold: 2s..6s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 5}
