name: power-loss
about: >
  Nodes lose power one at a time; unsynced data is lost, torn or partly kept. They restart, and no acknowledged write is
  lost.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: set, clients: 3, rate: 60}
  - {workload: retry, clients: 3, rate: 40}
faults:
  - {fault: power-loss, target: one, every: 3s, hold: 500ms..2s}
  - {fault: power-loss, target: leader, every: 4s, hold: 500ms..2s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 30}
