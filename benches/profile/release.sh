# shellcheck shell=bash
# Release builds, and what they are optimised for. Part of ./dev.
#
#   programs that count ──▶ a cluster at work ──▶ counts.gz, in the repository ──▶ every release build
#        (./dev record, before a release)                                            (./dev up, bench, chaos)
#
# With the counts the compiler lays out and inlines by what a node spends its time on. What a function computes stays the
# same, and one that has changed since is built as without them. They fit one compiler: `compiler` names it.

readonly PROFILE=benches/profile

# Builds every program and links it in ./bin.
build_programs() {
  local host programs="$CARGO_TARGET_DIR/release" optimised=()
  host=$(host_triple)
  if [[ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]]; then
    warn "RUSTFLAGS replaces the flags of this checkout, $PROFILE among them: a node may need half as much CPU again"
  elif [[ "$(rustc --version) for $host" != "$(cat "$PROFILE/compiler")" ]]; then
    warn "$PROFILE is not for $(rustc --version) for $host: a node may need half as much CPU again"
  else
    local counts
    # Another name for other counts, so that everything is built anew then, and only then.
    counts="$CARGO_TARGET_DIR/counts-$(cksum <"$PROFILE/counts.gz" | cut -d' ' -f1).profdata"
    if [[ ! -e "$counts" ]]; then
      gzip -dc "$PROFILE/counts.gz" >"$counts.new" || die "cannot unpack $PROFILE/counts.gz into $CARGO_TARGET_DIR: see above"
      mv "$counts.new" "$counts"
    fi
    # With a target of its own, build scripts are built without counts, and so is RocksDB: once for all.
    optimised=(--target "$host" --config "$(flags_of "$host" "-Cprofile-use=$counts" -Cllvm-args=-no-pgo-warn-mismatch)")
    programs="$CARGO_TARGET_DIR/$host/release"
  fi
  say "building kvd, kvctl, jepsen and kvload into $programs"
  cargo build --locked --release ${optimised[@]+"${optimised[@]}"} \
    -p kvorum-server -p kvctl -p kvorum-jepsen -p kvorum-benches --bins
  link_programs "$programs"
}

host_triple() { rustc -vV | sed -n 's/^host: //p'; }

# TARGET FLAG...: cargo's setting. It may take the place of what .cargo/config.toml says, so it says that again.
flags_of() {
  local flag list='"--cfg", "tokio_unstable"'
  for flag in "${@:2}"; do
    flag=${flag//\\/\\\\}
    list+=", \"${flag//\"/\\\"}\""
  done
  echo "target.$1.rustflags = [$list]"
}

# Links what lies in the directory.
link_programs() {
  mkdir -p bin
  local program
  for program in kvd kvctl jepsen kvload; do
    if [[ -x "$1/$program" ]]; then ln -sf "$1/$program" "bin/$program"; fi
  done
  # Built along with jepsen, which loads it into kvd.
  if [[ -e "$1/deps/libkvorum_jepsen_shim.so" ]]; then ln -sf "$1/deps/libkvorum_jepsen_shim.so" bin/; fi
}

# Notes anew what release builds are optimised for.
record() {
  [[ -z "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]] || die "RUSTFLAGS is set and would replace what counts: unset it"
  prepare
  local host llvm merge target="$CARGO_TARGET_DIR/recording"
  host=$(host_triple)
  llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  merge=$(find_merge "$llvm") || die "missing: llvm-profdata of LLVM $llvm. Run:  rustup component add llvm-tools"
  local_dir="$target/cluster"
  if [[ -n "$(running)" ]]; then die "a cluster is up in $local_dir: kill it"; fi
  check_ports
  say "building programs that count what they do"
  CARGO_TARGET_DIR="$target" cargo build --locked --release --target "$host" \
    --config "$(flags_of "$host" "-Cprofile-generate=$target/counts")" -p kvorum-server -p kvctl -p kvorum-benches --bins
  rm -rf "$local_dir" "$target/counts"
  mkdir -p "$local_dir"
  linked=$(dirname "$(readlink bin/kvd || echo ./kvd)")
  trap 'end_work' EXIT
  link_programs "$target/$host/release"
  write_configs
  start_all
  wait_ready
  load_sample
  work
  # Programs write their counts when they end.
  end_work
  "$merge" merge --sparse --output "$target/counts.profdata" "$target"/counts/*.profraw
  "$merge" show --all-functions "$target/counts.profdata" | grep kvorum_consensus >/dev/null || die "no node has left its counts"
  gzip -9 -n <"$target/counts.profdata" >"$PROFILE/counts.gz"
  echo "$(rustc --version) for $host" >"$PROFILE/compiler"
  build_programs
  say "$PROFILE is new: commit it with what it was recorded of"
}

# Nobody goes on with programs that count.
end_work() {
  stop_all
  rm -f bin/kvd bin/kvctl bin/kvload
  link_programs "$linked"
}

# The tool must read what the compiler writes.
find_merge() {
  local tool
  for tool in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$1" llvm-profdata; do
    if have "$tool" && "$tool" merge --version | grep -q "LLVM version $1\."; then echo "$tool" && return; fi
  done
  return 1
}

# A day in the life of a cluster: both kinds of keyspaces, few callers and many, small values and large.
work() {
  kvctl export >"$local_dir/flights.jsonl"
  bin/kvctl --endpoints "$(endpoints)" keyspace create one
  bin/kvctl --endpoints "$(endpoints)" keyspace create many --shard-by hash:16
  bin/kvctl --endpoints "$(endpoints)" keyspace create carts --mode ap
  local driver level
  for driver in unary stream; do
    load one "$driver" put 1
    load one "$driver" put 64
    load one "$driver" put 64 --batch 64
    load many "$driver" put 64
    load many "$driver" put 16 --value-bytes 4096
    for level in linearizable bounded local; do load one "$driver" get 64 --level "$level"; done
    load one "$driver" scan 8
    load many "$driver" ycsb-a 32
    load carts "ap-$driver" put 64 --level quorum
    load carts "ap-$driver" get 64 --level quorum
    load carts "ap-$driver" ycsb-f 32 --level one
  done
  load one stream get 64 --level session
  load carts ap-stream put 50 --level quorum --batch 16
  load carts ap-stream get 50 --level one --batch 32
  bin/kvctl --endpoints "$(endpoints)" -k many import "$local_dir/flights.jsonl"
}

# KEYSPACE DRIVER WORKLOAD CLIENTS, and more flags of kvload.
load() {
  say "$*"
  bin/kvload run --endpoints "$(endpoints)" --keyspace "$1" --driver "$2" --workload "$3" --clients "$4" "${@:5}" \
    --seconds 3 --warm-up 0 >/dev/null
}
