name: session-failover
about: >
  Sessions move between nodes with their token, and other clients read with bounded staleness, while followers are cut
  off and paused. Reads are monotonic, and every receipt is true.
nodes: 3
seconds: 60
workloads:
  - workload: sessions
    rate: 150
  - workload: http-sessions
    rate: 100
  - workload: redis-sessions
    rate: 60
  - workload: bounded
    rate: 150
faults:
  - {fault: partition, target: one, every: 5s, hold: 2s..6s}
  - {fault: pause, target: one, every: 8s, hold: 1s..4s}
  - {fault: degrade-links, target: one, delay: 80ms, jitter: 80ms, every: 8s, hold: 3s..5s}
steady_state:
  - {probe: p99_ms, below: 800}
hypothesis:
  - {probe: availability_percent, above: 40}
