name: protocols
about: >
  Clients use HTTP and the Redis protocol, each through one node, while leaders are killed. Registers stay linearizable,
  and no increment is applied twice.
nodes: 3
seconds: 60
workloads:
  - {workload: http-register, rate: 50}
  - {workload: http-increment, rate: 50}
  - {workload: redis-register, rate: 50}
  - {workload: redis-increment, rate: 50}
faults:
  - {fault: kill, target: leader, every: 4s, hold: 1s..4s}
steady_state:
  - {probe: error_percent, below: 5}
hypothesis:
  - {probe: availability_percent, above: 20}
