name: failing-sync
about: >
  Syncs and writes fail, once or for a while. A node whose sync failed acknowledges nothing until it is restarted. A
  later power loss may lose only unacknowledged writes.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: set, clients: 3, rate: 60}
  - {workload: retry, clients: 3, rate: 40}
faults:
  - {fault: failing-sync, target: leader, part: journal, times: 1, every: 5s, hold: 1s..3s}
  - {fault: failing-sync, target: one, every: 6s, hold: 1s..3s}
  - {fault: write-error, target: one, every: 8s, hold: 1s..3s}
  - {fault: power-loss, target: one, every: 8s, hold: 500ms..1s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 30}
