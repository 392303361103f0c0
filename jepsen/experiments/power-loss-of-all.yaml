name: power-loss-of-all
about: >
  All nodes lose power at once, and each loses a different part of its unsynced data. No acknowledged write is lost.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: set, clients: 3, rate: 60}
  - {workload: increment, clients: 3, rate: 40}
faults:
  - {fault: power-loss, target: all, every: 4s, hold: 500ms..1s}
  - {fault: power-loss, target: minority, every: 10s, hold: 500ms..2s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 10}
