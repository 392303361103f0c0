name: rolling-upgrade
about: >
  The cluster starts on the program that --kvd names. Node by node it is upgraded to the kvd beside jepsen, rolled back,
  upgraded again, and then the upgrade is finalized, while CP and AP clients work.
nodes: 3
seconds: 12
deadline: 5s
workloads:
  - {workload: register, rate: 30}
  - {workload: set, rate: 30}
  - {workload: retry, rate: 30}
  - {workload: ap-register, rate: 30}
  - {workload: ap-counter, rate: 30}
  - {workload: mutex, clients: 3, rate: 15}
  - {workload: snapshot, clients: 3, rate: 30}
faults:
  - {fault: upgrade, every: 1s, hold: 8s}
steady_state:
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 80}
