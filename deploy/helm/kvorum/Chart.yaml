apiVersion: v2
name: kvorum
description: A distributed key-value store with Raft and quorum replication
type: application
version: 0.3.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
