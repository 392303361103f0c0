name: all-killed
about: >
  All nodes are killed at once and restarted. No acknowledged write is lost, and no id is issued twice.
nodes: 3
seconds: 60
workloads:
  - workload: set
  - workload: increment
  - workload: conditional-put
faults:
  - {fault: kill, target: all, every: 6s, hold: 500ms..3s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 20000}
