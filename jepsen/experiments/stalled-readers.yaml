name: stalled-readers
about: >
  64 clients begin a scan of 40 MiB and stop reading, on nodes with 512 MiB. The other clients are served as before.
nodes: 3
seconds: 60
settings:
  - {node: 1, key: limits.memory, value: 512MiB}
  - {node: 2, key: limits.memory, value: 512MiB}
  - {node: 3, key: limits.memory, value: 512MiB}
workloads:
  - {workload: register, clients: 4, rate: 100}
  - {workload: scan, clients: 2, rate: 10}
  - {workload: watch, clients: 3, rate: 20}
faults:
  - {fault: bulk-readers, target: stalled, every: 2s, hold: 50s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
