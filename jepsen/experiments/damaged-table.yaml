name: damaged-table
about: >
  One bit flips among the rows of a node, again and again. The other replicas serve those rows, and the node rebuilds
  its own from them.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 60}
  - {workload: set, clients: 3, rate: 40}
  - {workload: scan, clients: 2, rate: 10}
  - {workload: watch, clients: 3, rate: 20}
  - {workload: ap-shared-register, clients: 4, rate: 40}
  - {workload: ap-counter, clients: 3, rate: 15}
faults:
  - {fault: damage-table, target: one, every: 3s, hold: 3s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: error_percent, below: 2}
