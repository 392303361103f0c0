name: lease-and-pause
about: >
  Leaders serve reads under their lease and are paused for about one lease. After a pause they serve no stale read.
nodes: 3
seconds: 60
leases: true
workloads:
  - workload: register
    clients: 8
    rate: 300
faults:
  - {fault: pause, target: leader, every: 2s, hold: 300ms..4s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: recovery_max_ms, below: 10000}
