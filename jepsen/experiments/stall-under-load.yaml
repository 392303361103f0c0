name: stall-under-load
about: >
  Transactions arrive at 40 % of the cluster's capacity, and go on arriving while all nodes are paused for five seconds.
  Ten seconds later they commit at that rate again.
nodes: 3
seconds: 10
workloads:
  - {workload: register, clients: 3, rate: 20}
faults:
  - {fault: stall-under-load, target: transactions, every: 24h, hold: 1s}
steady_state:
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 50}
