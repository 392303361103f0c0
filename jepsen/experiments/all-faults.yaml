name: all-faults
about: >
  All faults, drawn independently and overlapping, under all workloads. Only safety is claimed during the faults, and
  full recovery afterwards.
nodes: 5
seconds: 120
overlap: true
workloads:
  - {workload: register, clients: 4, rate: 60}
  - {workload: cas-register, clients: 4, rate: 40}
  - {workload: set, clients: 3, rate: 30}
  - {workload: retry, clients: 3, rate: 40}
  - {workload: sessions, clients: 3, rate: 40}
  - {workload: bounded, clients: 3, rate: 40}
faults:
  - {fault: kill, target: leader, every: 15s, hold: 1s..6s}
  - {fault: kill, target: minority, every: 20s, hold: 1s..6s}
  - {fault: pause, target: one, every: 12s, hold: 1s..8s}
  - {fault: partition, target: halves, every: 15s, hold: 2s..8s}
  - {fault: partition, target: one-way, every: 15s, hold: 2s..8s}
  - {fault: degrade-links, target: all, delay: 20ms, jitter: 60ms, loss_percent: 1, every: 15s, hold: 3s..8s}
steady_state:
  - {probe: p99_ms, below: 3000}
hypothesis:
  - {probe: availability_percent, above: 5}
