name: leaderless
about: >
  AP keyspaces under partitions and kills. Each side stays available, sessions read their own writes, quorum reads see
  quorum writes, and all replicas converge.
nodes: 3
seconds: 60
workloads:
  - {workload: ap-register, clients: 6, rate: 120}
  - {workload: ap-shared-register, clients: 4, rate: 40}
  - {workload: ap-set, clients: 3, rate: 40}
  - {workload: ap-counter, clients: 3, rate: 60}
  - {workload: ap-sessions, clients: 3, rate: 60}
faults:
  - {fault: partition, target: one, every: 8s, hold: 3s..8s}
  - {fault: kill, target: one, every: 6s, hold: 500ms..3s}
  - {fault: kill, target: all, every: 25s, hold: 500ms..1s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
