name: slow-disk
about: >
  Each sync takes up to two seconds longer on one node, or up to 200 ms longer on all. A leader that cannot sync in time
  transfers leadership, and no unsynced write is acknowledged.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: set, clients: 3, rate: 40}
faults:
  - {fault: slow-sync, target: one, delay: 20ms..2s, every: 5s, hold: 3s..6s}
  - {fault: slow-sync, target: leader, delay: 500ms..2s, part: journal, every: 8s, hold: 3s..6s}
  - {fault: slow-sync, target: all, delay: 5ms..200ms, every: 10s, hold: 2s..4s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 50}
