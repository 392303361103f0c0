# The monitoring command of `./dev`, which sources this file.

# Prints the directory of prometheus and promtool: those on PATH, or else Debian's, unpacked but not installed.
prometheus_directory() {
  if have prometheus && have promtool; then dirname "$(command -v prometheus)"; return; fi
  local directory="$CARGO_TARGET_DIR/prometheus"
  if [[ ! -x "$directory/usr/bin/promtool" ]]; then
    have apt-get || die "put prometheus and promtool on PATH"
    say "unpacking Debian's prometheus"
    # From Debian 13 on, promtool is a package of its own.
    local packages=(prometheus)
    if apt-cache show promtool 2>/dev/null | grep '^Package:' >/dev/null; then packages+=(promtool); fi
    mkdir -p "$directory"
    (cd "$directory" && apt-get -q download "${packages[@]}" && for file in *.deb; do dpkg -x "$file" .; done) >&2 ||
      die "could not download prometheus: run apt-get update, or put prometheus and promtool on PATH"
  fi
  echo "$directory/usr/bin"
}

# Checks the rules with promtool, and the rules and the dashboard with a Prometheus that scrapes a real cluster.
test_monitoring() {
  prepare
  local programs
  programs=$(prometheus_directory) || exit
  "$programs/promtool" check config deploy/monitoring/prometheus.yml
  "$programs/promtool" test rules deploy/monitoring/alerts-test.yml
  cargo test --locked "${BUILD[@]}" --no-run
  KVORUM_TEST_PROMETHEUS=$programs \
    cargo test --locked "${BUILD[@]}" --test integration telemetry::prometheus -- --include-ignored --nocapture
}
