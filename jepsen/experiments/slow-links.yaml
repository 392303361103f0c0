name: slow-links
about: >
  The links between nodes carry 20 Mbit/s at a round trip of 300 ms, while leaders are killed. The cluster is slower and
  stays consistent.
nodes: 3
seconds: 60
deadline: 5s
overlap: true
workloads:
  - workload: register
  - workload: set
faults:
  - {fault: degrade-links, target: all, delay: 150ms, bandwidth_mbit: 20, every: 2s, hold: 15s..25s}
  - {fault: kill, target: leader, every: 12s, hold: 2s..4s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 15000}
