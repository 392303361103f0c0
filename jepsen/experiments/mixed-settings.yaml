name: mixed-settings
about: >
  One node has much longer election timeouts than the others, as while they are changed node by node. Leaders serve
  reads under a lease and are cut off. No lease outlasts what the followers have promised.
nodes: 3
seconds: 60
leases: true
forward: true
deadline: 1s
settings:
  - {node: 1, key: raft.election_min, value: 10s}
  - {node: 1, key: raft.election_max, value: 11s}
workloads:
  - {workload: register, clients: 18, rate: 150}
faults:
  - {fault: partition, target: leader, every: 8s, hold: 5s..6s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 20000}
