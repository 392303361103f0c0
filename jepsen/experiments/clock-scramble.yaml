name: clock-scramble
about: >
  Node clocks jump by up to five minutes, once or back and forth, while leaders serve reads under their lease.
  Consistency does not depend on wall-clock time.
nodes: 3
seconds: 60
leases: true
overlap: true
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: retry, clients: 3, rate: 40}
  - {workload: sessions, clients: 3, rate: 40}
faults:
  - {fault: clock-offset, target: one, every: 6s, hold: 3s..8s}
  - {fault: clock-offset, target: leader, offset: 100ms..60s, every: 8s, hold: 3s..8s}
  - {fault: clock-strobe, target: minority, every: 8s, hold: 3s..8s}
  - {fault: pause, target: leader, every: 12s, hold: 1s..3s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 30}
