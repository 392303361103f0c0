name: emptied-node
about: >
  One node with default keyspaces grows to three. Then the first node, and others, lose their disks and are started
  again as they are. Each rejoins the one cluster, and no acknowledged write is lost, in CP or AP.
nodes: 3
grown: true
seconds: 45
workloads:
  - {workload: register, rate: 60}
  - {workload: set, rate: 30}
  - {workload: ap-default-register, rate: 60}
  - {workload: ap-counter, rate: 30}
faults:
  - {fault: empty, target: first, every: 20s, hold: 100ms..4s}
  - {fault: empty, target: leader, every: 20s, hold: 100ms..4s}
steady_state:
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
