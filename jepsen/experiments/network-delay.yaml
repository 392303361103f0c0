name: network-delay
about: >
  Messages between nodes are delayed, with jitter and some loss. The cluster is slower and stays consistent.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: scan
    rate: 30
faults:
  - {fault: degrade-links, target: all, delay: 40ms, jitter: 60ms, every: 6s, hold: 4s..8s}
  - {fault: degrade-links, target: one, loss_percent: 5, every: 6s, hold: 4s..8s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
