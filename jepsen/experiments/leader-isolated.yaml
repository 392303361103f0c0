name: leader-isolated
about: >
  The leader is cut off from the other nodes but not from its clients. It acknowledges no write and serves no stale
  read; the others elect a new leader, which it follows afterwards.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: cas-register
faults:
  - {fault: partition, target: leader, every: 4s, hold: 3s..8s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 10000}
