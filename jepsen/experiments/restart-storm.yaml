name: restart-storm
about: >
  Every node is restarted three times in a row, before it is ready. Afterwards the cluster works as before.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: set
faults:
  - {fault: restart-storm, every: 8s, hold: 6s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 30000}
