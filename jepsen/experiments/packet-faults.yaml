name: packet-faults
about: >
  Packets between nodes are lost, duplicated and reordered. Every write is still applied once and in order. Needs
  network namespaces.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: increment
faults:
  - {fault: degrade-links, target: all, loss_percent: 3, duplicate_percent: 10, reorder_percent: 20, every: 3s, hold: 4s..8s}
  - {fault: degrade-links, target: leader, loss_percent: 15, duplicate_percent: 30, every: 5s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
