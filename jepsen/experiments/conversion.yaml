name: conversion
about: >
  A keyspace is converted between CP and AP and resharded, while nodes and kvctl are killed and an AP replica is cut
  off. Every conversion completes, no acknowledged write is lost or applied twice, and the history is linearizable.
nodes: 3
seconds: 30 # Waiting for the conversions takes about as long again.
warm_up: 3s
quiet: 3s
deadline: 5s
hibernate_after: 2s
draw: 1
workloads:
  - {workload: converted-register, clients: 9, rate: 100, always: true}
  - {workload: converted-counter, clients: 3, rate: 40}
faults:
  - {fault: convert, target: mode, every: 500ms, hold: 1s}
  - {fault: convert, target: reshard, every: 500ms, hold: 1s}
  - {fault: convert, target: kill-kvctl, every: 500ms, hold: 500ms}
  - {fault: convert, target: kill-node, every: 1s, hold: 100ms..500ms}
  - {fault: convert, target: kill-node, every: 1s, hold: 1s..3s}
  - {fault: convert, target: cut-replica, every: 1s, hold: 2s..4s}
steady_state:
  - {probe: p99_ms, below: 1500}
  - {probe: error_percent, below: 1}
hypothesis:
  - {probe: availability_percent, above: 60}
