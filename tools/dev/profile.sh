# shellcheck shell=bash
# The tuned build: a release build with profile-guided optimisation. Sourced by ./dev.
#
# `./dev record` runs an instrumented cluster and stores its profile in counts.gz. The profile is keyed by symbol names and
# fits only the compiler named in the file `compiler`; a function that has changed since is built without it.

readonly PROFILE=benches/profile
# The same for recording and building: features are part of symbol names.
readonly TUNED=(-p kvorum-server -p kvctl -p kvorum-benches)

# PROGRAM...: builds some of kvd, kvctl, kvload and kvquery, and links them in ./bin.
build_tuned() {
  local host programs="$CARGO_TARGET_DIR/release" optimised=()
  host=$(host_triple)
  if [[ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]]; then
    warn "RUSTFLAGS replaces the flags of this checkout, $PROFILE among them: a node may need more CPU"
  elif [[ "$(rustc --version) for $host" != "$(cat "$PROFILE/compiler")" ]]; then
    warn "$PROFILE is not for $(rustc --version) for $host: a node may need more CPU"
  else
    local counts
    # The name depends on the content, so that exactly a new profile causes a rebuild.
    counts="$CARGO_TARGET_DIR/counts-$(cksum <"$PROFILE/counts.gz" | cut -d' ' -f1).profdata"
    if [[ ! -e "$counts" ]]; then
      gzip -dc "$PROFILE/counts.gz" >"$counts.new" || die "cannot unpack $PROFILE/counts.gz into $CARGO_TARGET_DIR: see above"
      mv "$counts.new" "$counts"
    fi
    # With --target, build scripts and RocksDB do not depend on the profile.
    optimised=(--target "$host" --config "$(flags_of "$host" "-Cprofile-use=$counts" -Cllvm-args=-no-pgo-warn-mismatch)")
    programs="$CARGO_TARGET_DIR/$host/release"
  fi
  say "building $* into $programs"
  cargo build --locked --release ${optimised[@]+"${optimised[@]}"} "${TUNED[@]}" "${@/#/--bin=}"
  link_programs "$programs" "$@"
}

host_triple() { rustc -vV | sed -n 's/^host: //p'; }

# TARGET FLAG...: a cargo setting for these flags. It may override .cargo/config.toml, so it repeats that file's flag.
flags_of() {
  local flag list='"--cfg", "tokio_unstable"'
  for flag in "${@:2}"; do
    flag=${flag//\\/\\\\}
    list+=", \"${flag//\"/\\\"}\""
  done
  echo "target.$1.rustflags = [$list]"
}

# Records the profile.
record() {
  [[ -z "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]] || die "RUSTFLAGS is set and would override the instrumentation: unset it"
  prepare
  local host llvm merge target="$CARGO_TARGET_DIR/recording"
  host=$(host_triple)
  llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  merge=$(find_merge "$llvm") || die "missing: llvm-profdata of LLVM $llvm. Run:  rustup component add llvm-tools"
  local_dir="$target/cluster"
  if [[ -n "$(running)" ]]; then die "a cluster is up in $local_dir: kill it"; fi
  say "building instrumented programs"
  CARGO_TARGET_DIR="$target" cargo build --locked --release --target "$host" \
    --config "$(flags_of "$host" "-Cprofile-generate=$target/counts")" "${TUNED[@]}" --bin kvd --bin kvctl --bin kvload
  rm -rf "$local_dir" "$target/counts"
  mkdir -p "$local_dir"
  trap 'end_work' EXIT
  link_programs "$target/$host/release" kvd kvctl kvload
  read_security
  write_configs
  sed -i 's/^databases = .*/databases = ["one", "carts"]/' "$local_dir"/node*.toml
  start_all
  wait_ready
  load_sample
  work
  # Programs write their counts when they end.
  end_work
  "$merge" merge --sparse --output "$target/counts.profdata" "$target"/counts/*.profraw
  "$merge" show --all-functions "$target/counts.profdata" | grep kvorum_consensus >/dev/null || die "no node wrote a profile"
  rm -r "$local_dir"
  gzip -9 -n <"$target/counts.profdata" >"$PROFILE/counts.gz"
  echo "$(rustc --version) for $host" >"$PROFILE/compiler"
  say "$PROFILE is new: commit it"
}

# Stops the cluster and unlinks the instrumented programs.
end_work() {
  stop_all
  rm -f bin/kvd bin/kvctl bin/kvload
}

# Finds an llvm-profdata of the compiler's LLVM version, or installs one.
find_merge() {
  local tool prefix="$CARGO_TARGET_DIR/llvm-$1"
  for tool in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$1" llvm-profdata \
    "$prefix/bin/llvm-profdata"; do
    if have "$tool" && "$tool" merge --version | grep -q "LLVM version $1\."; then echo "$tool" && return; fi
  done
  install_from_conda_forge "$prefix" "llvm-tools=$1" && echo "$prefix/bin/llvm-profdata"
}

# The training load: CP and AP, few and many clients, small and large values, transactions, HTTP, Redis and bulk loads.
work() {
  bin/kvctl --endpoints "$(endpoints)" keyspace create one
  bin/kvctl --endpoints "$(endpoints)" keyspace create many --shard-by hash:16 --leaders spread
  bin/kvctl --endpoints "$(endpoints)" keyspace create together --shard-by hash:8 --leaders together
  bin/kvctl --endpoints "$(endpoints)" keyspace create carts --mode ap
  bin/kvctl --endpoints "$(endpoints)" keyspace create large
  local driver level workload
  for driver in unary stream; do
    load one "$driver" put 1
    load one "$driver" put 64
    load one "$driver" put 64 --batch 64
    load many "$driver" put 64
    load many "$driver" put 16 --value-bytes 4096
    for level in linearizable bounded local; do load one "$driver" get 64 --level "$level"; done
    load many "$driver" get 64
    load together "$driver" put 64
    load together "$driver" get 64
    load together "$driver" transfer 32
    load large "$driver" put 64 --value-bytes 65536 --keys 1000
    load one "$driver" transfer 32
    load many "$driver" transfer 32
    load one "$driver" scan 8
    load many "$driver" ycsb-a 32
    load carts "ap-$driver" put 64 --level quorum
    load carts "ap-$driver" get 64 --level quorum
    load carts "ap-$driver" ycsb-f 32 --level one
  done
  load one stream get 64 --level session
  load carts ap-stream put 50 --level quorum --batch 16
  load carts ap-stream get 50 --level one --batch 32
  load many stream swap 16
  load together stream ycsb-a 64
  load one stream ycsb-e 64
  for workload in put get; do
    load one http "$workload" 64 --adapters "$(addresses "$PORT_HTTP")"
    load one resp "$workload" 50 --adapters "$(addresses "$PORT_REDIS")" --batch 16
    load carts ap-resp "$workload" 50 --adapters "$(addresses "$PORT_REDIS")"
    load carts ap-resp "$workload" 50 --adapters "$(addresses "$PORT_REDIS")" --batch 32
  done
  for workload in hset lpush rate-limit; do
    load one resp "$workload" 50 --adapters "$(addresses "$PORT_REDIS")" --value-bytes 32
    load one resp "$workload" 50 --adapters "$(addresses "$PORT_REDIS")" --value-bytes 32 --batch 16
  done
  bulk_work 100000
}

# ROWS of 1 KiB: enough that reads miss the row cache, and that the code for each row has weight in the profile.
bulk_work() {
  local admin=(bin/kvctl --endpoints "$(endpoints)")
  "${admin[@]}" keyspace create bulk --shard-by hash:8
  "${admin[@]}" keyspace create imported --shard-by hash:8
  load bulk stream ycsb-b 64 --keys "$1" --value-bytes 1024 --distribution uniform
  "${admin[@]}" -k bulk export "$local_dir/bulk.jsonl"
  "${admin[@]}" -k imported import "$local_dir/bulk.jsonl"
  # The sample's values are JSON, which an export encodes differently.
  kvctl export "$local_dir/flights.jsonl"
  "${admin[@]}" -k many import "$local_dir/flights.jsonl"
  "${admin[@]}" -k bulk backup create "$local_dir/backup"
  "${admin[@]}" -k bulk backup restore "$local_dir/backup" --as restored
  "${admin[@]}" keyspace convert restored --shard-by hash:4 --yes
  "${admin[@]}" keyspace convert imported --mode ap --yes
}

# KEYSPACE DRIVER WORKLOAD CLIENTS, and more flags of kvload.
load() {
  say "$*"
  bin/kvload run --endpoints "$(endpoints)" --keyspace "$1" --driver "$2" --workload "$3" --clients "$4" "${@:5}" \
    --seconds 3 --warm-up 0 >/dev/null
}
