name: overload
about: >
  Puts, AP writes, transactions, locks and Redis scripts arrive at three times the cluster's capacity, in turn. Each
  keeps half of its best rate, the rest fails without effect, and ten seconds later a moderate load is served.
nodes: 3
seconds: 20
workloads:
  - {workload: register, clients: 3, rate: 20}
faults:
  - {fault: overload, target: puts, every: 24h, hold: 1s}
  - {fault: overload, target: ap-writes, every: 24h, hold: 1s}
  - {fault: overload, target: transactions, every: 24h, hold: 1s}
  - {fault: overload, target: locks, every: 24h, hold: 1s}
  - {fault: overload, target: scripts, every: 24h, hold: 1s}
steady_state:
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 50}
