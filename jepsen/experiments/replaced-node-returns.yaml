name: replaced-node-returns
about: >
  A node is cut off from its peers until its replicas are rebuilt on a spare one, and goes on acknowledging AP writes.
  When it returns, all of them must reach the other replicas.
nodes: 4
seconds: 35
workloads:
  - {workload: ap-set, clients: 4, rate: 30}
faults:
  - {fault: replace-alive, every: 35s, hold: 35s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 50}
