name: protocols
about: >
  Clients use HTTP and the Redis protocol, each through one node, while leaders are killed. Registers stay linearizable,
  no increment or script is applied twice or in part, a lock has one holder, and no message arrives twice.
nodes: 3
seconds: 60
workloads:
  - {workload: http-register, rate: 50}
  - {workload: http-increment, rate: 50}
  - {workload: redis-register, rate: 50}
  - {workload: redis-increment, rate: 50}
  - {workload: redis-script, clients: 2, rate: 4}
  - {workload: redis-lock, clients: 3, rate: 6}
  - {workload: redis-pubsub, clients: 3, rate: 12}
  - {workload: redis-pipeline, clients: 3, rate: 4}
  - {workload: redis-stream, clients: 3, rate: 9}
faults:
  - {fault: kill, target: leader, every: 4s, hold: 1s..4s}
steady_state:
  - {probe: error_percent, below: 5}
hypothesis:
  - {probe: availability_percent, above: 20}
