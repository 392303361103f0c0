name: long-pauses
about: >
  Processes are paused for seconds. A leader that resumes must not serve stale reads.
nodes: 3
seconds: 90
workloads:
  - workload: register
  - workload: sessions
faults:
  - {fault: pause, target: leader, every: 5s, hold: 1s..12s}
  - {fault: pause, target: one, every: 10s, hold: 1s..5s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 10000}
