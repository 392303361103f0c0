name: forwarding
about: >
  Each client talks to one node only, which forwards what it cannot serve, while leaders are killed and cut off. Every
  effect that a node reports is true, and no write is applied twice.
nodes: 3
seconds: 60
forward: true
workloads:
  - {workload: register, rate: 50}
  - {workload: set, rate: 50}
  - {workload: increment, rate: 50}
  - {workload: scan, rate: 20}
faults:
  - {fault: kill, target: leader, every: 4s, hold: 1s..4s}
  - {fault: partition, target: leader, every: 10s, hold: 2s..4s}
steady_state:
  - {probe: error_percent, below: 5}
hypothesis:
  - {probe: recovery_max_ms, below: 12000}
