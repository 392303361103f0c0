# Three nodes on one machine, for trials: clients need no TLS or credentials. See docs/operations/install.md.
#
#   docker compose -f deploy/compose.yaml up --detach
#   docker compose -f deploy/compose.yaml exec kvd1 kvctl put greeting hello
name: kvorum

x-image: &image
  image: ${KVORUM_IMAGE:-kvorum:0.2.0}
  # The image is built locally: a registry's image of that name is another project's.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *image
  environment:
    KV__CLUSTER__PEERS: kvd1,kvd2,kvd3
    KV__CLUSTER__KEY_FILE: /etc/kvorum/cluster.key
    KV__NODE__LISTEN_CLIENT: 0.0.0.0:7101
    KV__NODE__LISTEN_PEER: 0.0.0.0:7201
    KV__NODE__LISTEN_ADMIN: 0.0.0.0:7301
    KV__NODE__LISTEN_HTTP: 0.0.0.0:7401
    KV__NODE__INSECURE: "true"
    KVCTL_ENDPOINTS: kvd1:7101,kvd2:7101,kvd3:7101
  depends_on:
    key: { condition: service_completed_successfully }
  healthcheck:
    # The image has no HTTP client.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/7301 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && grep -q '^HTTP/1.. 200' <&3
    interval: 5s
    timeout: 3s
    start_period: 60s
  tmpfs: [/tmp]
  mem_limit: 1g
  restart: unless-stopped
  stop_grace_period: 60s

services:
  key:
    <<: *image
    command: [sh, -c, test -e /etc/kvorum/cluster.key || kvd --new-cluster-key /etc/kvorum/cluster.key]
    volumes: ["key:/etc/kvorum"]
  kvd1:
    <<: *node
    volumes: ["key:/etc/kvorum:ro", "data1:/var/lib/kvorum"]
    ports: ["127.0.0.1:7101:7101", "127.0.0.1:7401:7401"]
  kvd2:
    <<: *node
    volumes: ["key:/etc/kvorum:ro", "data2:/var/lib/kvorum"]
    ports: ["127.0.0.1:7102:7101", "127.0.0.1:7402:7401"]
  kvd3:
    <<: *node
    volumes: ["key:/etc/kvorum:ro", "data3:/var/lib/kvorum"]
    ports: ["127.0.0.1:7103:7101", "127.0.0.1:7403:7401"]

volumes:
  key:
  data1:
  data2:
  data3:
