name: snapshots
about: >
  Totals are read by aggregates, mirrors, scans, exports, Flight and watches, now and in the past, under kills,
  partitions, clock jumps and moves. Each is whole, and a snapshot always gives the same answer.
nodes: 4
seconds: 60
deadline: 4s
hibernate_after: 2s
workloads:
  - {workload: snapshot, clients: 6, rate: 50}
  - {workload: bank, clients: 2, rate: 10}
faults:
  - {fault: kill, target: one, every: 8s, hold: 500ms..3s}
  - {fault: partition, target: one, every: 8s, hold: 2s..4s}
  - {fault: move, target: replica, every: 8s, hold: 1s..2s}
  - {fault: move, target: lead, every: 8s, hold: 1s}
  - {fault: clock-offset, target: one, every: 8s, hold: 2s..4s}
steady_state:
  - {probe: p99_ms, below: 4000}
hypothesis:
  - {probe: availability_percent, above: 20}
