name: flapping-node
about: >
  The leader's node hangs three times, and is healthy for some seconds between. It gets its leaderships back only after
  the first hang.
nodes: 3
seconds: 10
workloads:
  - workload: register
  - workload: set
faults:
  - {fault: flap, target: leader, every: 40s, hold: 4s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 70}
