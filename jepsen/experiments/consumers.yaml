name: consumers
about: >
  Workers and a webhook, which are slow, crash or reject events, get every change in the order of its key, while shards
  split, replicas move, nodes are killed and links are cut.
nodes: 4
seconds: 60
deadline: 4s
overlap: true
hibernate_after: 2s
workloads:
  - {workload: consumer, clients: 6, rate: 90}
  - {workload: webhook, clients: 3, rate: 60}
faults:
  - {fault: split, target: several, every: 3s, hold: 1s}
  - {fault: move, target: replica, every: 6s, hold: 1s..3s}
  - {fault: move, target: lead, every: 4s, hold: 1s}
  - {fault: kill, target: one, every: 12s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
