name: leaderless-contention
about: >
  All clients write and read the same AP keys at quorum, while messages are late, disks are slow and clocks
  differ. Each write takes effect once, so the keys are linearizable and no session goes back.
nodes: 3
seconds: 40
overlap: true
forward: true
workloads:
  - {workload: ap-shared-register, clients: 15, rate: 400}
  - {workload: ap-sessions, clients: 4, rate: 60}
faults:
  - {fault: hold-lane, target: requests, every: 300ms, hold: 900ms..1300ms}
  - {fault: degrade-links, target: all, delay: 1ms, jitter: 40ms, every: 12s, hold: 2s..4s}
  - {fault: slow-sync, target: one, delay: 20ms..100ms, every: 12s, hold: 2s..4s}
  - {fault: clock-offset, target: one, offset: 100ms..400ms, every: 6s, hold: 3s..8s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
