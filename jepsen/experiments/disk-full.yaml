name: disk-full
about: >
  One node is restarted on a full disk, for all its files or only for the engine. It rejects writes or exits, the others
  continue, and it recovers when there is space again.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: set, clients: 3, rate: 60}
faults:
  - {fault: disk-full, target: one, every: 5s, hold: 3s..8s}
  - {fault: disk-full, target: leader, part: engine, every: 8s, hold: 3s..8s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 30}
