name: grow-and-drain
about: >
  A cluster's lifecycle under load from 64 clients: three nodes grow to five, two old nodes are drained, one of them is
  stopped and removed, an old leader is killed permanently and removed, and the rest get a rolling restart. No
  acknowledged write is lost, and at most one operation in a thousand fails.
nodes: 3
joiners: 2
seconds: 20                    # the script starts in the first third and runs to its end
quiet: 10s
deadline: 5s                   # the client's default
workloads:                     # none with deadlines of its own: `retry` gives each attempt 150 ms
  - {workload: register, clients: 24, rate: 100}
  - {workload: set, clients: 16, rate: 60}
  - {workload: increment, clients: 24, rate: 100}
faults:
  - {fault: grow-and-drain, every: 600s, hold: 1s}
steady_state:
  - {probe: p99_ms, below: 3000}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: error_percent, below: 0.1}
