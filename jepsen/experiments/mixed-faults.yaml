name: mixed-faults
about: >
  Kills, pauses, power losses, partitions, disk faults and clock faults, drawn independently and overlapping. Only
  safety is claimed during the faults, and full recovery afterwards.
nodes: 3
seconds: 120
overlap: true
workloads:
  - {workload: register, clients: 4, rate: 60}
  - {workload: cas-register, clients: 4, rate: 40}
  - {workload: set, clients: 3, rate: 30}
  - {workload: retry, clients: 3, rate: 40}
faults:
  - {fault: power-loss, target: one, every: 10s, hold: 500ms..3s}
  - {fault: power-loss, target: all, every: 30s, hold: 500ms..2s}
  - {fault: kill, target: one, every: 12s, hold: 500ms..3s}
  - {fault: pause, target: one, every: 15s, hold: 1s..4s}
  - {fault: partition, target: leader, every: 15s, hold: 2s..6s}
  - {fault: failing-sync, target: one, times: 1, every: 20s, hold: 1s..3s}
  - {fault: slow-sync, target: one, delay: 20ms..500ms, every: 15s, hold: 2s..5s}
  - {fault: clock-offset, target: one, offset: 50ms..2s, every: 15s, hold: 2s..6s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 5}
