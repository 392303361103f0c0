name: transactions-power
about: >
  Transactions, leases and locks while one node or all of them lose power and clocks jump, with each client's requests
  coordinated by the node that it calls.
nodes: 3
seconds: 60
deadline: 4s
overlap: true
leases: true
forward: true
workloads:
  - {workload: list-append, clients: 4, rate: 25}
  - {workload: rw-register, clients: 3, rate: 15}
  - {workload: bank, clients: 3, rate: 15}
  - {workload: long-fork, clients: 2, rate: 10}
  - {workload: mutex, clients: 3, rate: 15}
faults:
  - {fault: power-loss, target: one, every: 7s, hold: 500ms..2s}
  - {fault: power-loss, target: all, every: 20s, hold: 200ms..1s}
  - {fault: clock-offset, target: one, offset: 100ms..60s, every: 10s, hold: 3s..6s}
  - {fault: partition, target: one-way, every: 15s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
