# The Python commands of `./dev`, which sources this file.

readonly MATURIN_VERSION=1.17.1

# Makes the virtual environment $1 hold what the other arguments tell pip to install.
python_environment() {
  local directory=$1
  [[ -x "$directory/bin/pip" ]] || python3 -m venv "$directory" ||
    die "python3 -m venv failed: install Python 3.11 or later, with venv"
  "$directory/bin/pip" install -q --disable-pip-version-check "${@:2}" ||
    die "pip could not install into $directory: see above"
}

# Builds the release wheel of the package `kvorum`, and prints its path.
build_wheel() {
  target_directory
  local tools="$CARGO_TARGET_DIR/python-wheel" wheels="$CARGO_TARGET_DIR/wheels"
  python_environment "$tools" "maturin==$MATURIN_VERSION"
  say "building the wheel"
  rm -f "$wheels"/kvorum-*.whl
  "$tools/bin/maturin" build --release --locked --manifest-path python/Cargo.toml --out "$wheels" >&2
  echo "$wheels"/kvorum-*.whl
}

# Reads a cluster with Ray and Spark. Both probe the network when they start, so they get one with only loopback.
test_engines() {
  have java || die "Spark needs Java 17 or later"
  local isolated=(unshare --user --map-root-user --net sh -c 'ip link set lo up && exec "$@"' sh)
  "${isolated[@]}" true || die "this needs a network namespace: Linux, unshare, ip, and unprivileged user namespaces"
  prepare
  local engines="$CARGO_TARGET_DIR/python-engines" tests=(cargo test --locked "${BUILD[@]}")
  say "installing Ray and Spark"
  python_environment "$engines" -r python/tests/requirements-engines.txt
  "${tests[@]}" --no-run
  KVORUM_TEST_PYTHON="$engines/bin/python" KVORUM_TEST_ENGINES=1 \
    KVORUM_TEST_PYTEST="tests/test_engines.py tests/test_flight_sql.py::test_pandas_gets_the_top_ten_users" \
    RAY_USAGE_STATS_ENABLED=0 SPARK_LOCAL_IP=127.0.0.1 PYSPARK_PYTHON="$engines/bin/python" \
    "${isolated[@]}" "${tests[@]}" --offline --test integration python:: -- --ignored --nocapture
}
