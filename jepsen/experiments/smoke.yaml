# The shortest meaningful run: a leader is killed, a leader is cut off.
name: smoke
about: >
  One leader is killed and one is cut off within a few seconds. Registers stay linearizable, and writes go on
  after an election.
nodes: 3
seconds: 14
warm_up: 2s
quiet: 2s
workloads:
  - workload: register
    rate: 150
faults:
  - {fault: kill, target: leader, every: 2s, hold: 3s}
  - {fault: partition, target: leader, every: 2s, hold: 3s}
steady_state:
  - {probe: error_percent, below: 10}
hypothesis:
  - {probe: recovery_max_ms, below: 15000}
