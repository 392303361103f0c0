name: corrupt-engine
about: >
  Bits are flipped in the SST files of a stopped node. It refuses to start and names the file, or repairs itself; no
  client gets corrupt data. With the bits restored it serves as before.
nodes: 3
seconds: 60
workloads:
  - workload: register
  - workload: set
  - workload: scan
faults:
  - {fault: flip-engine, every: 5s, hold: 8s}
  - {fault: flip-engine, target: leader, every: 15s, hold: 8s}
steady_state:
  - {probe: p99_ms, below: 800}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 40}
