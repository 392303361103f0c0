name: busy-scans
about: >
  Eight clients scan another keyspace without a pause. Scans yield to gets and puts, which stay fast.
nodes: 3
seconds: 60
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: scan, clients: 2, rate: 10}
  - {workload: watch, clients: 3, rate: 20}
faults:
  - {fault: bulk-readers, target: busy, every: 2s, hold: 50s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
