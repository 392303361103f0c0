name: partitions-of-five
about: >
  Five nodes are partitioned into halves, into a ring in which each node sees a different majority, and with one node
  alone. Compare-and-set stays atomic and ids stay unique.
nodes: 5
seconds: 60
workloads:
  - workload: cas-register
  - workload: conditional-put
faults:
  - {fault: partition, target: halves, every: 9s, hold: 2s..6s}
  - {fault: partition, target: ring, every: 9s, hold: 2s..6s}
  - {fault: partition, target: one, every: 9s, hold: 2s..6s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 2}
hypothesis:
  - {probe: recovery_max_ms, below: 12000}
