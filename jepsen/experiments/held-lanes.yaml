name: held-lanes
about: >
  Connections between nodes stall in one direction and deliver their data late, while large values lengthen the
  timeouts. Late replies confirm no read, and writes go on.
nodes: 3
seconds: 60
forward: true
workloads:
  - {workload: register, clients: 9, rate: 60}
  - {workload: large-register, rate: 6}
faults:
  - {fault: hold-lane, target: one, every: 8s, hold: 1s..5s}
  - {fault: hold-lane, target: leader, every: 12s, hold: 2s..6s}
  - {fault: hold-lane, target: deposed-leader, every: 6s, hold: 3s..5s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 10000}
