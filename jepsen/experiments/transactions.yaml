name: transactions
about: >
  Transactions across shards and keyspaces, leases and locks, while nodes are killed, paused and partitioned. Histories are
  strictly serializable, no money is made or lost, a lock has one holder, and no intent is left.
nodes: 3
seconds: 60
deadline: 4s
workloads:
  - {workload: list-append, clients: 4, rate: 25}
  - {workload: rw-register, clients: 3, rate: 15}
  - {workload: bank, clients: 3, rate: 15}
  - {workload: long-fork, clients: 2, rate: 10}
  - {workload: mutex, clients: 3, rate: 15}
faults:
  - {fault: kill, target: one, every: 5s, hold: 500ms..3s}
  - {fault: pause, target: one, every: 6s, hold: 1s..4s}
  - {fault: partition, target: one, every: 6s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
