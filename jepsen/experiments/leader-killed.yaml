name: leader-killed
about: >
  The leader is repeatedly killed and restarted. No acknowledged write is lost, and writes resume within seconds of each
  kill.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: set
faults:
  - {fault: kill, target: leader, every: 4s, hold: 2s..6s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 10000}
  - {probe: availability_percent, above: 50}
