# Tests, linters and fault campaigns. Sourced by ./dev.

readonly RUFF_VERSION=0.12.0 MYPY_VERSION=1.16.1 CARGO_DENY_VERSION=0.19.0 SHELLCHECK_VERSION=0.11.0 VALKEY_VERSION=9.1.0
readonly NEXTEST_VERSION_MIN=0.9.100

# Puts cargo-nextest on PATH.
install_nextest() {
  local prefix="$CARGO_TARGET_DIR/nextest"
  PATH="$PATH:$prefix/bin"
  if have cargo-nextest || install_from_conda_forge "$prefix" "cargo-nextest>=$NEXTEST_VERSION_MIN"; then return 0; fi
  say "building cargo-nextest into $prefix"
  cargo install -q --locked --debug --root "$prefix" cargo-nextest || die "cargo-nextest could not be built: see above"
}

# Takes the arguments of tools/dev/run_tests.py.
run_tests() {
  install_nextest
  python3 tools/dev/run_tests.py "$@"
}

# Installs the third-party programs that tests run, and names them in KVORUM_TEST_VALKEY and KVORUM_TEST_PYTHON. Fails if
# one is missing.
install_clients() {
  local valkey="$CARGO_TARGET_DIR/valkey-$VALKEY_VERSION" python="$CARGO_TARGET_DIR/python-tests" status=0
  if install_from_conda_forge "$valkey" "valkey-server=$VALKEY_VERSION"; then export KVORUM_TEST_VALKEY="$valkey/bin"; fi
  if [[ -z "${KVORUM_TEST_VALKEY:-}" ]]; then
    warn "Valkey is missing: install micromamba, or set KVORUM_TEST_VALKEY to the folder of Valkey 9"
    status=1
  fi
  say "installing the Python clients"
  if (python_environment "$python" --no-compile -r python/tests/requirements.txt); then
    export KVORUM_TEST_PYTHON="$python/bin/python" KVORUM_PYTHON="${KVORUM_PYTHON:-$python/bin/python}"
  else
    status=1
  fi
  return "$status"
}

# SOURCE DIRECTORY: installs the dependencies of SOURCE/package.json in DIRECTORY/node_modules.
install_node_modules() {
  local directory=$2
  have npm || die "npm is missing: install Node.js 26 or later"
  say "installing the Node.js modules of $1"
  mkdir -p "$directory"
  cp "$1"/package{,-lock}.json "$directory"
  npm ci --prefix "$directory" --ignore-scripts --no-audit --no-fund --no-update-notifier >&2 ||
    die "npm could not install into $directory: see above"
}

# Adds the ignored tests that this machine can run to the array `runnable`. CI sets KVORUM_TEST_TOOLS=required, so that a
# failed installation is no reason to skip any.
find_runnable() {
  if ! install_clients; then
    [[ "${KVORUM_TEST_TOOLS:-}" != required ]] || die "the third-party clients are required: see above"
    warn "the tests that need them are skipped"
  fi
  if [[ -n "${KVORUM_TEST_PYTHON:-}" ]]; then
    runnable+=(python:: sql_acceptance:: resp::libraries::python_libraries resp::typed::shop_serves)
  fi
  if [[ -n "${KVORUM_TEST_VALKEY:-}" ]]; then runnable+=(resp::differential resp::import_redis); fi
  if install_postgres; then
    runnable+=(real_sinks::postgres_table::constrained_table)
  else
    [[ "${KVORUM_TEST_TOOLS:-}" != required ]] || die "PostgreSQL is required, and could not be unpacked: see above"
    warn "the test with PostgreSQL is skipped: it needs Debian or Ubuntu, after apt-get update"
  fi
  if [[ $EUID -eq 0 ]]; then runnable+=(as_root); fi
}

# The gate: every test that is not ignored, the ignored ones that can run here, and the examples in the documentation.
test_all() {
  prepare
  local runnable=()
  find_runnable
  run_tests --doctests --timings "${runnable[@]/#/--ignored=}" -- "${BUILD[@]}"
}

# CRATE [--lib] [FILTER]: the inner loop. It shares the gate's dependencies, and builds our own crates incrementally and
# without optimization.
test_crate() {
  local folder=${1%/} options=() runnable=()
  shift
  if [[ "${1:-}" == --lib ]]; then
    options+=(--lib)
    shift
  fi
  [[ $# -le 1 && "${1:-}" != -* ]] || die "write ./dev test [CRATE [--lib] [FILTER]]"
  prepare
  if [[ "$folder" == server && ${#options[@]} -eq 0 ]]; then find_runnable; fi
  run_tests --crate "$folder" --filter "${1:-}" "${options[@]}" "${runnable[@]/#/--ignored=}" -- "${BUILD[@]}"
}

# FILTER...: runs some of the tests with real nodes, ignored ones too, and shows what they print.
test_integration() {
  cargo test --locked "${BUILD[@]}" --no-run
  cargo test --locked "${BUILD[@]}" --test integration -- --include-ignored --nocapture "$@"
}

install_redis_libraries() {
  install_clients || die "the third-party clients could not be installed: see above"
  install_node_modules server/tests/integration/resp/libraries "$CARGO_TARGET_DIR/node-tests"
  export KVORUM_TEST_NODE_MODULES="$CARGO_TARGET_DIR/node-tests/node_modules"
}

test_clients() {
  prepare
  install_redis_libraries
  build_grpc_examples
  test_integration grpc_examples:: python:: http::openapi resp::clients resp::libraries resp::differential
}

# One at a time, because they print what an operation costs.
test_cache() {
  prepare
  install_redis_libraries
  ulimit -n "$(ulimit -Hn)"
  test_integration --test-threads 1 resp::collections::cost_of resp::blocking::ten_thousand keyspace_of_64_mib \
    resp::backups::list_of_a_million resp::sites hit_ratio_is_at_least
}

# One at a time, because they print times. One waits ten minutes for a retired shard to leave the map.
test_splits() {
  prepare
  cargo test --locked "${BUILD[@]}" --no-run
  KVORUM_TEST_SPLIT_MIB=$1 cargo test --locked --no-fail-fast "${BUILD[@]}" --test integration --test real -- \
    --ignored --nocapture --test-threads 1 splits:: three_regions
}

# [NODES SHARDS]: without them, each test has the size at which the capacity guide measured it.
test_scale() {
  if [[ $# -eq 2 ]]; then
    (($1 >= 6 && $1 <= 256)) || die "NODES is $1: give 6 to 256"
    (($2 >= $1 && $2 <= 20000)) || die "SHARDS is $2: give $1 to 20000"
    export KVORUM_TEST_NODES=$1 KVORUM_TEST_SHARDS=$2
  fi
  prepare
  cargo test --locked --no-fail-fast "${BUILD[@]}" --lib --test cluster -- \
    --ignored --nocapture --test-threads 1 metadata::scale:: gossip::scale_tests::
}

test_queries() {
  prepare
  # It fails without Valkey too, which these tests do not need.
  install_clients || [[ -n "${KVORUM_TEST_PYTHON:-}" ]] || die "DuckDB could not be installed: see above"
  KVORUM_SEEDS=$1 test_integration sql_acceptance::
}

install_minio() {
  install_from_conda_forge "$CARGO_TARGET_DIR/minio" minio-server || die "cannot install MinIO: install micromamba"
  export KVORUM_TEST_MINIO="$CARGO_TARGET_DIR/minio/bin/minio"
}

test_s3() {
  prepare
  install_minio
  test_integration backup::s3
}

soak() {
  prepare
  KVORUM_TEST_SOAK_MINUTES=$1 test_integration soak::
}

lint() {
  prepare
  say "format" && cargo fmt --all -- --check
  say "clippy" && cargo clippy --locked "${BUILD[@]}" --all-targets -- -D warnings
  say "ruff and mypy" && lint_python
  say "shellcheck" && lint_shell
  say "buf" && lint_protos
  deny
}

deny() {
  local prefix="$CARGO_TARGET_DIR/cargo-deny-$CARGO_DENY_VERSION" program=cargo-deny
  if install_from_conda_forge "$prefix" "cargo-deny=$CARGO_DENY_VERSION"; then program="$prefix/bin/cargo-deny"; fi
  if ! have "$program"; then
    [[ "${KVORUM_TEST_TOOLS:-}" != required ]] || die "cargo deny is required, and could not be installed"
    warn "cargo deny is skipped: install micromamba, or run  cargo install --locked cargo-deny@$CARGO_DENY_VERSION"
    return
  fi
  say "cargo deny: bans, licenses, sources"
  # It also reads the manifests of the crates for other platforms, which no build has fetched.
  cargo fetch -q --locked
  "$program" --frozen --log-level error check bans licenses sources
  if [[ "${1:-}" == advisories ]]; then
    say "cargo deny: advisories" && "$program" --locked --log-level error check advisories
  else
    say "advisories are skipped, because their database is on github.com: ./dev deny advisories"
  fi
}

lint_shell() {
  local prefix="$CARGO_TARGET_DIR/shellcheck-$SHELLCHECK_VERSION" program=shellcheck
  if install_from_conda_forge "$prefix" "shellcheck=$SHELLCHECK_VERSION"; then program="$prefix/bin/shellcheck"; fi
  if ! have "$program"; then
    [[ "${KVORUM_TEST_TOOLS:-}" != required ]] || die "shellcheck is required, and could not be installed"
    warn "shellcheck is skipped: install it, or micromamba"
    return
  fi
  # The parts of ./dev share their variables, so they are checked through it.
  "$program" --external-sources --check-sourced dev .ci/run jepsen/planted.sh tools/dev/rustc-wrapper.sh \
    deploy/debian/{postinst,postrm,prerm}
}

lint_python() {
  local tools="$CARGO_TARGET_DIR/python-lint"
  if [[ ! -x "$tools/bin/ruff" ]]; then
    python3 -m pip install -q --target "$tools" "ruff==$RUFF_VERSION" "mypy==$MYPY_VERSION" ||
      die "pip could not install ruff and mypy: see above"
  fi
  local sources=(benches/{bulk,conversion,disturbances,elections,lookups,queries,queues,relay,round_trips}.py
    benches/features analytics/tests/flights/ask_statements.py deploy/tests python/kvorum tools/dev)
  "$tools/bin/ruff" check --no-cache --line-length 120 "${sources[@]}" python/tests server/tests/integration
  PYTHONPATH="$tools" python3 -m mypy --strict --ignore-missing-imports --cache-dir "$tools/cache" "${sources[@]}"
}

# Private items are included so that every link resolves. RUSTDOCFLAGS overrides .cargo/config.toml.
check_documentation() {
  RUSTDOCFLAGS="--cfg tokio_unstable -D warnings" cargo doc --locked --no-deps --document-private-items "${BUILD[@]}" \
    --features kvorum-storage/suite,kvorum-consensus/suite,kvorum-analytics/suite
}

verify() {
  prepare
  say "format" && cargo fmt --all -- --check
  say "clippy" && cargo clippy --locked "${BUILD[@]}" --all-targets -- -D warnings
  say "unit tests, and tidy" && run_tests -- "${BUILD[@]}" --lib --bins --test tidy
  say "documentation" && check_documentation
  say "simulation" && build_programs jepsen && bin/jepsen sim --seeds 5
  say "verified"
}

# Further flags are passed to jepsen.
chaos() {
  prepare
  build_programs kvd kvctl jepsen
  bin/jepsen campaign --seeds "${1:-200}" --runs "${2:-0}" --ledger jepsen/results/campaigns.jsonl "${@:3}"
}

overload() {
  prepare
  build_programs kvd jepsen
  bin/jepsen run overload "$@"
}

# Flags are passed to `jepsen planted`. The program has a name of its own, so nothing else carries bugs afterwards.
planted() {
  if [[ "${1:-}" == tests ]]; then
    [[ $# -eq 1 ]] || die "planted tests takes no arguments"
    planted_tests
    return
  fi
  prepare
  cargo build --locked --profile planted -p kvorum-jepsen --features bugs --bin jepsen-planted
  "$CARGO_TARGET_DIR/planted/jepsen-planted" planted "$@"
}

# Each test of jepsen/planted-tests.txt must pass without its bug and fail with it. The build has a directory of its own,
# because its kvd carries the bugs.
planted_tests() {
  prepare
  install_nextest
  local -r test_failed=100
  local nextest=(cargo nextest run --locked --target-dir "$CARGO_TARGET_DIR/planted-tests" "${BUILD[@]}"
    --features kvorum-server/bugs --lib --test cluster --test integration --test journal_durability)
  local bug name code missed=()
  "${nextest[@]}" --no-run
  while read -r -u 3 bug name; do
    [[ -n "$bug" && "$bug" != "#" ]] || continue
    KVORUM_PLANTED='' "${nextest[@]}" --cargo-quiet -E "test(=$name)" || die "$name does not pass without a bug"
    code=0
    KVORUM_PLANTED=$bug "${nextest[@]}" -E "test(=$name)" >/dev/null 2>&1 || code=$?
    if [[ $code -eq $test_failed ]]; then say "$bug: found by $name"; else missed+=("$bug"); fi
  done 3<jepsen/planted-tests.txt
  [[ ${#missed[@]} -eq 0 ]] || die "not found by their tests in jepsen/planted-tests.txt: ${missed[*]}"
}
