name: broken-link
about: >
  The link between a leader and one other node is down for most of the run, and each client talks to one node only. The
  leaders move to the node that both reach, after which every node serves every key.
nodes: 3
seconds: 60
forward: true
workloads:
  - {workload: register, clients: 9, rate: 60}
  - {workload: increment, clients: 3, rate: 30}
faults:
  - {fault: partition, target: leader-link, every: 2s, hold: 55s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: error_percent, below: 2}
