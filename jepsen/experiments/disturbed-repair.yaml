name: disturbed-repair
about: >
  A node finds a flipped bit among its rows while a second fault lasts, so that its repair fails or is interrupted. No
  acknowledged write is lost, and the repair ends once the second fault has.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 60}
  - {workload: set, clients: 3, rate: 40}
  - {workload: ap-shared-register, clients: 4, rate: 40}
  - {workload: ap-counter, clients: 3, rate: 15}
faults:
  - {fault: disturbed-repair, target: one, every: 3s, hold: 2s..5s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 40}
