name: splits
about: >
  Shards split, and their children again, while nodes are killed or lose power, links are cut and replicas move. No write
  is lost or applied twice, no transaction is torn, and no watch misses an event.
nodes: 4
seconds: 60
deadline: 4s
overlap: true
hibernate_after: 2s
workloads:
  - {workload: register, clients: 3, rate: 20}
  - {workload: retry, clients: 3, rate: 15}
  - {workload: sessions, clients: 3, rate: 15}
  - {workload: scan, clients: 2, rate: 6}
  - {workload: watch, clients: 3, rate: 30}
  - {workload: cache, rate: 40}
  - {workload: list-append, clients: 3, rate: 15}
  - {workload: bank, clients: 3, rate: 15}
  - {workload: mutex, clients: 3, rate: 10}
  - {workload: snapshot, clients: 3, rate: 10}
faults:
  - {fault: split, target: one, every: 2s, hold: 1s}
  - {fault: move, target: replica, every: 6s, hold: 1s..3s}
  - {fault: kill, target: one, every: 12s, hold: 500ms..3s}
  - {fault: power-loss, target: one, every: 15s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
