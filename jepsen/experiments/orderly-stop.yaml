name: orderly-stop
about: >
  All nodes are stopped in order and started again. No acknowledged write is lost, and keys expire on time in shards that
  no request wakes.
nodes: 3
seconds: 15
hibernate_after: 2s
workloads:
  - workload: set
  - workload: increment
  - workload: ap-counter
faults:
  - {fault: orderly-stop, every: 40s, hold: 500ms..2s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 30}
