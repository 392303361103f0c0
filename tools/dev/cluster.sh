# The local cluster: `./dev up`, `join` and `down`. Sourced by ./dev.
# Its ports and configurations are the demo's: see server/src/demo/layout.rs.

readonly PORT_CLIENT=7100 PORT_PEER=7200 PORT_ADMIN=7300 PORT_HTTP=7400 PORT_REDIS=7500 # node N listens on the sum
readonly SAMPLE=data/flights-sample.csv.gz
readonly SAMPLE_KEY='{time_hour}/{carrier}{flight}/{origin}'
readonly KEYSPACE=demo KEYSPACE_AP=demo-ap
readonly NODES_MAX=9 READY_SECONDS_MAX=60 STOP_SECONDS_MAX=20

local_dir=.local
nodes=3
is_detached=false
is_secure=false

read_options() {
  while [[ $# -gt 0 ]]; do
    case "$1" in
      --detach) is_detached=true ;;
      --secure) is_secure=true ;;
      --dir) [[ $# -ge 2 ]] || die "--dir needs a directory"; local_dir=$2; shift ;;
      --dir=*) local_dir=${1#*=} ;;
      --nodes) [[ $# -ge 2 ]] || die "--nodes needs a number"; nodes=$2; shift ;;
      --nodes=*) nodes=${1#*=} ;;
      *) die "unknown option $1: see ./dev help" ;;
    esac
    shift
  done
  [[ "$nodes" =~ ^[135]$ ]] || die "--nodes $nodes: write 1, 3 or 5"
  [[ -n "$local_dir" ]] || die "--dir needs a directory"
}

up() {
  read_options "$@"
  mkdir -p "$local_dir" || die "cannot write $local_dir"
  local_dir=$(cd "$local_dir" && pwd -P)
  if [[ -n "$(running)" ]]; then die "the cluster in $local_dir is already up: stop it with ./dev down"; fi
  read_security
  prepare
  build_programs kvd kvctl
  if $is_secure; then make_keys; fi
  write_configs
  trap 'stop_all' EXIT
  trap 'exit 130' INT
  trap 'exit 143' TERM
  start_all
  wait_ready
  if $is_secure; then enable_roles; fi
  load_sample
  load_sample_ap
  if $is_secure; then make_token; fi
  what_next
  if $is_detached; then trap - EXIT; else stay; fi
}

# A cluster is secure from its first start on, or never. kvctl gets the cluster's own contexts, not the user's.
read_security() {
  if [[ -e "$local_dir/tls/ca.pem" ]]; then
    is_secure=true
  elif $is_secure && [[ -e "$local_dir/nodes" ]]; then
    die "the cluster in $local_dir was created without --secure: leave it out, or choose another --dir"
  fi
  unset "${!KVCTL_@}"
  export KVCTL_CONFIG="$local_dir/kvctl.toml"
}

make_keys() {
  local tls="$local_dir/tls" node
  if [[ ! -e "$tls/ca.pem" ]]; then
    say "making a CA and certificates in $tls"
    bin/kvctl cert init "$tls" --hosts 127.0.0.1 >/dev/null
    # The configurations come from write_config.
    rm -r "$tls/127.0.0.1"
  fi
  [[ -s "$local_dir/storage.key" ]] || (umask 077 && od -An -v -N32 -tx1 /dev/urandom | tr -d ' \n' >"$local_dir/storage.key")
  for node in $(members); do issue_certificate "$node"; done
  bin/kvctl context set admin --endpoints "$(endpoints)" --cacert "$tls/ca.pem" \
    --cert "$tls/admin.pem" --key-file "$tls/admin.key" >/dev/null
  bin/kvctl context use admin >/dev/null
}

issue_certificate() { bin/kvctl cert issue "node$1" --dir "$local_dir/tls" --hosts 127.0.0.1,localhost >/dev/null; }

enable_roles() {
  [[ "$(bin/kvctl auth status -o json)" == *true* ]] || bin/kvctl auth enable >/dev/null
  [[ "$(bin/kvctl auth role list -o json)" == *'"name":"app"'* ]] || bin/kvctl auth role add app >/dev/null
  [[ "$(bin/kvctl auth user list -o json)" == *'"name":"app"'* ]] || bin/kvctl auth user add app --roles app >/dev/null
  say "access control is on; the administrator is $local_dir/tls/admin.pem"
}

make_token() {
  bin/kvctl auth can-i write --as app -k "$KEYSPACE" --prefix app/ &>/dev/null ||
    bin/kvctl auth grant app read,write -k "$KEYSPACE" --prefix app/ >/dev/null
  (umask 077 && bin/kvctl -q auth token create --for app --ttl 7d >"$local_dir/app.token")
  bin/kvctl context set app --endpoints "$(endpoints)" --cacert "$local_dir/tls/ca.pem" \
    --token-file "$local_dir/app.token" >/dev/null
}

# The numbers of the initial members, then of the nodes that joined.
members() {
  local node
  for ((node = 1; node <= NODES_MAX; node++)); do
    if ((node <= nodes)) || [[ -e "$local_dir/node$node.toml" ]]; then echo $node; fi
  done
}

write_config() {
  bin/kvd --write-local-config "$1" "$nodes" --data-dir "$local_dir" ||
    die "node $1 cannot start: if its port is in use, stop what listens there (ss -ltnp), such as kvd --demo"
  if $is_secure; then
    local own="$local_dir/tls/node$1"
    printf '\n[tls]\ncert_file = "%s/node.pem"\nkey_file = "%s/node.key"\nca_file = "%s/ca.pem"\n' "$own" "$own" "$own"
    printf '\n[encryption]\nkey_file = "%s/storage.key"\n' "$local_dir"
  fi >>"$local_dir/node$1.toml"
}

# Rewrites the configurations at each start, keeping the cluster's id, key and initial members.
write_configs() {
  local known node
  known=$(cat "$local_dir/nodes" 2>/dev/null || echo "$nodes")
  [[ "$known" == "$nodes" ]] || die "the cluster in $local_dir was created with $known nodes: pass --nodes $known, or choose another --dir"
  for ((node = 1; node <= nodes; node++)); do write_config $node; done
  echo "$nodes" >"$local_dir/nodes"
}

start_all() {
  local node
  for node in $(members); do start_node "$node"; done
  say "started $(members | wc -l) nodes; their logs are $local_dir/node*/kvd.log"
}

# NODE [FLAG...]
start_node() {
  mkdir -p "$local_dir/node$1"
  # A session of its own: Ctrl-C reaches this script alone, which then stops the nodes in order.
  setsid nohup bin/kvd --config "$local_dir/node$1.toml" "${@:2}" >>"$local_dir/node$1/kvd.log" 2>&1 </dev/null &
  echo $! >"$local_dir/node$1.pid"
}

# Starts one more node, which joins with the cluster key.
join() {
  read_options "$@"
  [[ -d "$local_dir" ]] || die "there is no cluster in $local_dir: begin with ./dev up"
  local_dir=$(cd "$local_dir" && pwd -P)
  [[ -n "$(running)" ]] || die "no node of $local_dir is up: begin with ./dev up --detach"
  nodes=$(cat "$local_dir/nodes")
  local node peers='' other
  for other in $(members); do peers+="${peers:+,}127.0.0.1:$((PORT_PEER + other))"; done
  node=$(($(members | tail -n 1) + 1))
  ((node <= NODES_MAX)) || die "the local cluster has at most $NODES_MAX nodes"
  [[ ! -e "$local_dir/node$node" ]] || die "$local_dir/node$node exists and is no node of this cluster: move it away"
  read_security
  if $is_secure; then issue_certificate "$node"; fi
  write_config "$node"
  start_node "$node" --join "$peers" --cluster-key "$local_dir/cluster.key"
  # Remove its files if it is rejected.
  trap 'rm -rf "$local_dir/node$node.toml" "$local_dir/node$node" "$local_dir/node$node.pid"' EXIT
  wait_ready_of "$node"
  trap - EXIT
  say "a node joined, its client port is $((PORT_CLIENT + node)); what it holds: ./bin/kvctl node list"
}

# Prints the process id of a running node. Searches /proc, because a pid file is stale after a restart by hand.
pid_of() {
  local process name argument
  for process in /proc/[0-9]*; do
    { read -r name <"$process/comm"; } 2>/dev/null || continue
    [[ "$name" == kvd ]] || continue
    while read -r -d '' argument; do
      [[ "$argument" == *node$1.toml ]] || continue
      argument=$(cd "$process/cwd" && realpath -q -- "${argument#--config=}") || continue
      if [[ "$argument" == "$local_dir/node$1.toml" ]]; then echo "${process#/proc/}"; fi
    done 2>/dev/null <"$process/cmdline"
  done
}

running() {
  local node
  for ((node = 1; node <= NODES_MAX; node++)); do pid_of $node; done
}

is_ready() {
  local answer=''
  { exec 3<>"/dev/tcp/127.0.0.1/$((PORT_ADMIN + $1))"; } 2>/dev/null || return 1
  printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
  read -r -t 2 answer <&3 || true
  exec 3>&-
  [[ "$answer" == *" 200 "* ]]
}

wait_ready() {
  local node
  for node in $(members); do wait_ready_of "$node"; done
}

wait_ready_of() {
  local second
  for ((second = 0; ; second++)); do
    if is_ready "$1"; then break; fi
    if ! kill -0 "$(cat "$local_dir/node$1.pid")" 2>/dev/null; then
      tail -n 20 "$local_dir/node$1/kvd.log" >&2
      die "node $1 exited while starting: see its log above"
    fi
    if ((second >= READY_SECONDS_MAX)); then
      tail -n 20 "$local_dir/node$1/kvd.log" >&2
      die "node $1 is not ready after $READY_SECONDS_MAX s: see its log above"
    fi
    sleep 1
  done
}

# FIRST_PORT: the initial members' addresses of one kind.
addresses() {
  local node list=''
  for ((node = 1; node <= nodes; node++)); do list+="${list:+,}127.0.0.1:$(($1 + node))"; done
  echo "$list"
}

endpoints() { addresses "$PORT_CLIENT"; }

kvctl() { bin/kvctl --endpoints "$(endpoints)" -k "$KEYSPACE" "$@"; }

# KEYSPACE MARKER
import_sample() {
  say "loading the sample flights into keyspace $1"
  bin/kvctl --endpoints "$(endpoints)" -k "$1" import "$SAMPLE" --null NA --key "$SAMPLE_KEY" ||
    die "the sample could not be loaded: see above and $local_dir/node*/kvd.log"
  touch "$local_dir/$2"
}

load_sample() { [[ -e "$local_dir/sample-is-loaded" ]] || import_sample "$KEYSPACE" sample-is-loaded; }

load_sample_ap() {
  [[ ! -e "$local_dir/ap-sample-is-loaded" ]] || return 0
  local admin=(bin/kvctl --endpoints "$(endpoints)")
  "${admin[@]}" keyspace alter "$KEYSPACE" --columnar >/dev/null
  "${admin[@]}" keyspace describe "$KEYSPACE_AP" >/dev/null 2>&1 ||
    "${admin[@]}" keyspace create "$KEYSPACE_AP" --mode ap --merge typed --shard-by hash:4 --changes new >/dev/null
  import_sample "$KEYSPACE_AP" ap-sample-is-loaded
}

what_next() {
  local again='' scheme=http shown=${local_dir#"$PWD/"}
  [[ "$(endpoints)" == 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 ]] || again="export KVCTL_ENDPOINTS=$(endpoints)"
  if $is_secure; then scheme=https again="export KVCTL_CONFIG=$(printf %q "$KVCTL_CONFIG")"; fi
  cat <<TEXT

Kvorum is up: $(members | wc -l) nodes, keyspaces $KEYSPACE (CP, 8 shards, columnar) and $KEYSPACE_AP (AP, 4 shards). Try:
${again:+
  $again}
  ./bin/kvctl query "SELECT origin, count(*) FROM $KEYSPACE GROUP BY 1"
  ./bin/kvctl -k $KEYSPACE put greeting hello

The console is at $scheme://127.0.0.1:$((PORT_HTTP + 1))/console/, and Redis on port $((PORT_REDIS + 1)).
TEXT
  if $is_secure; then
    cat <<TEXT
It has TLS, roles and encryption at rest. You are the administrator; the context app has a token for one prefix:

  ./bin/kvctl --context app -k $KEYSPACE put app/greeting hello      # allowed
  ./bin/kvctl --context app -k $KEYSPACE get greeting                # denied: exit code 8
  ./bin/kvctl --context app auth whoami
  ./bin/kvctl audit verify $shown/node1/data/audit.jsonl

TEXT
  fi
  if $is_detached; then echo "Stop it with ./dev down."; else echo "Ctrl-C stops it."; fi
}

stay() {
  local node gone=' '
  while [[ -n "$(running)" ]]; do
    for node in $(members); do
      if [[ -z "$(pid_of "$node")" && "$gone" != *" $node "* ]]; then
        gone+="$node "
        warn "node $node is gone; start it again with: ./bin/kvd --config $local_dir/node$node.toml"
      fi
    done
    sleep 1
  done
  say "no node is left"
}

down() {
  read_options "$@"
  [[ -d "$local_dir" ]] || die "there is no cluster in $local_dir"
  local_dir=$(cd "$local_dir" && pwd -P)
  if [[ -z "$(running)" ]]; then say "no node of $local_dir is up"; else stop_all; fi
}

# Sends SIGTERM, and SIGKILL after STOP_SECONDS_MAX.
stop_all() {
  trap - EXIT INT TERM
  local pids second
  pids=$(running)
  [[ -n "$pids" ]] || return 0
  say "stopping $(wc -w <<<"$pids") nodes"
  # shellcheck disable=SC2086 # a list of numbers
  kill -TERM $pids 2>/dev/null || true
  for ((second = 0; second < 5 * STOP_SECONDS_MAX; second++)); do
    pids=$(running)
    if [[ -z "$pids" ]]; then
      rm -f "$local_dir"/node[1-9].pid
      say "stopped; the data stays in $local_dir"
      return 0
    fi
    sleep 0.2
  done
  warn "still there after $STOP_SECONDS_MAX s, killing: $(tr '\n' ' ' <<<"$pids")"
  # shellcheck disable=SC2086
  kill -KILL $pids 2>/dev/null || true
  rm -f "$local_dir"/node[1-9].pid
}
