name: leaderless-mixed-faults
about: >
  AP keyspaces on five nodes under overlapping power losses, partitions and clock jumps. Only safety is claimed during
  the faults, and that all replicas converge afterwards.
nodes: 5
seconds: 90
overlap: true
workloads:
  - {workload: ap-register, clients: 6, rate: 80}
  - {workload: ap-shared-register, clients: 4, rate: 40}
  - {workload: ap-set, clients: 3, rate: 30}
  - {workload: ap-counter, clients: 3, rate: 40}
  - {workload: redis-ap-typed, clients: 3, rate: 30}
  - {workload: ap-sessions, clients: 3, rate: 40}
faults:
  - {fault: power-loss, target: one, every: 8s, hold: 500ms..2s}
  - {fault: partition, target: halves, every: 12s, hold: 3s..8s}
  - {fault: partition, target: ring, every: 15s, hold: 3s..6s}
  - {fault: clock-offset, target: one, offset: 50ms..400ms, every: 10s, hold: 3s..8s}
  - {fault: kill, target: minority, every: 15s, hold: 1s..4s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 20}
