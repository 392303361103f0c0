name: unreachable
about: >
  The leader silently disappears from the network, so connections stay half open. Clients find the new leader, and the
  old one follows it when it returns.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: retry
  - workload: set
    rate: 30
faults:
  - {fault: partition, target: unreachable, every: 4s, hold: 2s..10s}
  - {fault: kill, target: leader, every: 15s, hold: 1s..3s}
overlap: true
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 15000}
