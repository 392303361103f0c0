name: slow-bulk-load
about: >
  40 MiB are loaded while the links between nodes carry 20 Mbit/s. The load ends, and the small requests and locks of
  other keyspaces pass it.
nodes: 3
seconds: 60
overlap: true
workloads:
  - {workload: register, clients: 4, rate: 40}
  - {workload: mutex, clients: 3, rate: 10}
faults:
  - {fault: degrade-links, target: all, bandwidth_mbit: 20, every: 1s, hold: 55s}
  - {fault: bulk-load, every: 8s, hold: 1s}
steady_state:
  - {probe: p99_ms, below: 500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: error_percent, below: 2}
