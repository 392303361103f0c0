name: corrupt-journal
about: >
  Bits are flipped in the journal of a stopped node. It recovers, or refuses to start and names the place; no client
  gets corrupt data.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: set
faults:
  - {fault: flip-journal, every: 5s, hold: 10s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 40}
