name: transactions-moves
about: >
  Transactions, leases and locks while replicas and leaders move between four nodes, nodes are drained and killed, and links
  are cut.
nodes: 4
seconds: 60
deadline: 4s
overlap: true
workloads:
  - {workload: list-append, clients: 4, rate: 25}
  - {workload: rw-register, clients: 3, rate: 15}
  - {workload: bank, clients: 3, rate: 15}
  - {workload: long-fork, clients: 2, rate: 10}
  - {workload: mutex, clients: 3, rate: 15}
faults:
  - {fault: move, target: replica, every: 3s, hold: 1s..3s}
  - {fault: move, target: lead, every: 4s, hold: 1s}
  - {fault: drain, every: 15s, hold: 8s..12s}
  - {fault: kill, target: one, every: 12s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
