name: retries
about: >
  Clients retry each write under its request id until it succeeds, while leaders are killed and cut off. Each increment
  is applied once.
nodes: 3
seconds: 60
workloads:
  - workload: retry
    clients: 8
    rate: 200
faults:
  - {fault: kill, target: leader, every: 6s, hold: 1s..3s}
  - {fault: partition, target: leader, every: 6s, hold: 2s..5s}
  - {fault: degrade-links, target: all, delay: 60ms, jitter: 120ms, every: 8s, hold: 3s}
steady_state:
  - {probe: p99_ms, below: 800}
hypothesis:
  - {probe: recovery_max_ms, below: 12000}
