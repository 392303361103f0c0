name: asymmetric
about: >
  One node can only receive, or only send. Its elections must not disturb the others, and a leader that receives nothing
  must step down within ten election timeouts.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: increment
faults:
  - {fault: partition, target: one-way, every: 8s, hold: 3s..8s}
  - {fault: partition, target: deaf, every: 8s, hold: 3s..8s}
  - {fault: partition, target: deaf-leader, every: 20s, hold: 17s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 50}
  - {probe: step_down_max_ms, below: 15000}
  - {probe: recovery_max_ms, below: 15000}
