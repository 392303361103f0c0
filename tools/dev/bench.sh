# `./dev bench`, and the systems that it compares with. Sourced by ./dev.

# Puts Valkey and etcd 3.5 first on PATH, without changing the system. One that cannot be installed is left to PATH.
install_peers() {
  local valkey="$CARGO_TARGET_DIR/valkey-$VALKEY_VERSION" etcd="$CARGO_TARGET_DIR/etcd-3.5"
  if install_from_conda_forge "$valkey" "valkey-server=$VALKEY_VERSION"; then PATH="$valkey/bin:$PATH"; fi
  if [[ ! -x "$etcd/usr/bin/etcd" ]] && have apt-get; then
    say "unpacking etcd from Debian 13 into $etcd"
    (unpack_etcd "$etcd") >/dev/null 2>&1 || warn "that failed: put etcd 3.5 on PATH to compare with it"
  fi
  PATH="$etcd/usr/bin:$PATH"
}

# DIRECTORY. Debian 12 and conda-forge have only 3.4; the program of Debian 13 also runs on 12.
unpack_etcd() {
  mkdir -p "$1/lists/partial" "$1/none" && cd "$1" || return
  # shellcheck disable=SC2016 # a field of apt
  echo "deb $(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1) trixie main" >sources.list
  local apt=(apt-get -o "Dir::Etc::SourceList=$1/sources.list" -o "Dir::Etc::SourceParts=$1/none"
    -o "Dir::State::Lists=$1/lists" -o "Dir::Cache=$1")
  "${apt[@]}" update && "${apt[@]}" download etcd-server && dpkg -x etcd-server_*.deb .
}

# [DIRECTORY of kvd and kvctl]
disturbances() {
  [[ $EUID -eq 0 ]] || die "disturbances needs root, for a network namespace and to trace the nodes"
  [[ $# -eq 0 || (-x "$1/kvd" && -x "$1/kvctl") ]] || die "$1 is no directory with kvd and kvctl"
  local tool
  for tool in nft strace ip; do
    have "$tool" || die "missing: $tool. Run:  apt-get install nftables strace iproute2"
  done
  prepare
  install_peers
  have etcd || die "etcd is missing: put etcd 3.5 on PATH"
  if [[ $# -eq 0 ]]; then build_programs kvd kvctl; fi
  unshare --net sh -c 'ip link set lo up && exec "$@"' sh python3 -B benches/disturbances.py "${1:-bin}"
}

# Takes the flags of benches/features.
bench_features() {
  local environment="$CARGO_TARGET_DIR/python-features" wheel
  build_tuned kvd kvctl kvload
  # A command substitution would otherwise go on after a failed build.
  wheel=$(set -e; build_wheel)
  python_environment "$environment" -r benches/features/requirements.txt
  # Every build of the wheel has the same version, so pip would keep the earlier one.
  python_environment "$environment" --force-reinstall --no-deps "$wheel"
  "$environment/bin/python" -B benches/features bin "$@"
}

# Measures clusters with kvload, or parts of a node with criterion.
bench() {
  local suite=quick document=()
  while [[ "${1:-}" == --* ]]; do
    case "$1" in
      --full) suite=full ;;
      --document) document=(--document benches/results.md) ;;
      --only | --repetitions | --seconds | --directory) break ;;
      *) die "bench has no $1: --full, --document, --only CELLS, --repetitions N, --seconds N, --directory D" ;;
    esac && shift
  done
  if [[ "${1:-}" =~ ^(build|features|large|parts|round-trips)$ && "$suite${document[*]-}" != quick ]]; then
    die "bench $1 takes neither --full nor --document"
  fi
  if [[ "${1:-}" == build && $# -gt 1 ]]; then die "bench build takes no arguments"; fi
  prepare bundled
  if [[ "${1:-}" == build ]]; then
    build_tuned kvd kvctl kvload kvquery
  elif [[ "${1:-}" == parts ]]; then
    cargo bench --locked -p kvorum-benches --features rocks -- "${@:2}"
  elif [[ "${1:-}" == features ]]; then
    bench_features "${@:2}"
  elif [[ "${1:-}" == round-trips ]]; then
    install_peers
    build_tuned kvd kvctl
    python3 -B benches/round_trips.py bin "${@:2}"
  else
    install_peers
    build_tuned kvd kvload
    if [[ "${1:-}" == large ]]; then
      bin/kvload "$@"
      return
    fi
    bin/kvload suite "benches/suites/$suite.toml" --output "$local_dir/bench-$suite" "${document[@]}" "$@"
    # Padding would be nearly a third of the page.
    if [[ ${#document[@]} -gt 0 ]]; then sed -Ei '/^\|/{s/ +/ /g;s/-{4,}/---/g}' benches/results.md; fi
    if [[ $# -eq 0 ]]; then
      bin/kvload failover
      bin/kvload failover --silent
    fi
  fi
}
