name: default-levels
about: >
  Clients of the library, HTTP and the Redis protocol share AP keys, and name no level and no session, while replicas
  lag or restart. With the defaults, every read shows the writes that were acknowledged before it.
nodes: 3
seconds: 30
forward: true
workloads:
  - {workload: ap-default-register, rate: 100}
  - {workload: http-ap-register, rate: 100}
  - {workload: redis-ap-register, rate: 100}
faults:
  - {fault: degrade-links, target: one, delay: 60ms, jitter: 40ms, every: 3s, hold: 2s..4s}
  - {fault: kill, target: one, every: 10s, hold: 1s..2s}
steady_state:
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
