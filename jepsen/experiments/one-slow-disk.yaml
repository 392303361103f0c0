name: one-slow-disk
about: >
  Each sync of a leader takes a second longer for most of the run. The node hands over its leaderships and leaves AP
  writes to the others, after which requests are fast again.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 60}
  - {workload: ap-shared-register, clients: 4, rate: 40}
faults:
  - {fault: slow-sync, target: leader, delay: 1s, every: 2s, hold: 55s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: p50_ms, below: 100}
  - {probe: error_percent, below: 2}
