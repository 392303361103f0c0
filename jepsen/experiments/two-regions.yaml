name: two-regions
about: >
  Two regions with a round trip of 80 ms are cut apart for a minute. At local_quorum no request waits for the other
  region, both keep reading their own writes, and they agree afterwards.
nodes: 6
zones: [eu, eu, eu, us, us, us]
zone_delay: 40ms
seconds: 60
warm_up: 15s
quiet: 15s
workloads:
  - {workload: ap-zones, clients: 6, rate: 60}
faults:
  - {fault: partition, target: zone, every: 60s, hold: 60s}
steady_state:
  - {probe: p99_ms, below: 80}
hypothesis:
  - {probe: error_percent, below: 1}
  - {probe: p50_ms, below: 40}
