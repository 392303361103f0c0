# The tests of sinks against real receivers. Sourced by ./dev.

readonly POSTGRES_VERSION=18 RABBITMQ_VERSION=4.2

# Installs the receivers under the target directory, and names them in the variables that the tests read.
install_receivers() {
  local postgres="$CARGO_TARGET_DIR/postgresql-$POSTGRES_VERSION" rabbitmq="$CARGO_TARGET_DIR/rabbitmq-$RABBITMQ_VERSION"
  install_from_conda_forge "$postgres" "postgresql=$POSTGRES_VERSION" || die "cannot install PostgreSQL: install micromamba"
  install_from_conda_forge "$rabbitmq" "rabbitmq-server=$RABBITMQ_VERSION" || die "cannot install RabbitMQ: install micromamba"
  export KVORUM_TEST_POSTGRES="$postgres/bin" KVORUM_TEST_RABBITMQ="$rabbitmq"
  install_minio
  install_kcat
}

# kcat has librdkafka's mock of a Kafka broker. Debian's packages are unpacked, not installed.
install_kcat() {
  local prefix="$CARGO_TARGET_DIR/kcat"
  if [[ ! -e "$prefix/installed" ]] && have kcat; then
    KVORUM_TEST_KCAT=$(command -v kcat)
    export KVORUM_TEST_KCAT
    return
  fi
  if [[ ! -e "$prefix/installed" ]]; then
    have apt-get || die "kcat is missing: install it with your package manager"
    say "unpacking Debian's kcat"
    rm -rf "$prefix"
    mkdir -p "$prefix"
    local packages package
    mapfile -t packages < <(apt-get install --simulate --no-install-recommends kcat | awk '$1 == "Inst" { print $2 }')
    (cd "$prefix" && apt-get download -q "${packages[@]}" >&2) || die "cannot download kcat: run apt-get update"
    for package in "$prefix"/*.deb; do dpkg -x "$package" "$prefix"; done
    cat >"$prefix/kcat" <<'SCRIPT'
#!/bin/sh
here=$(dirname "$0")
LD_LIBRARY_PATH="$here/usr/lib/$(uname -m)-linux-gnu" exec "$here/usr/bin/kcat" "$@"
SCRIPT
    chmod +x "$prefix/kcat"
    touch "$prefix/installed"
  fi
  export KVORUM_TEST_KCAT="$prefix/kcat"
}

# [FILTER]: one at a time, because some print rates.
test_sinks() {
  prepare
  install_receivers
  # It fails without Valkey too, which these tests do not need.
  install_clients || [[ -n "${KVORUM_TEST_PYTHON:-}" ]] || die "pytest could not be installed: see above"
  [[ $# -gt 0 ]] || set -- real_sinks:: consumers::
  test_integration --test-threads 1 "$@"
}
