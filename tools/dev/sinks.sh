# The tests of sinks against real receivers. Sourced by ./dev.

readonly RABBITMQ_VERSION=4.2

# PREFIX PACKAGE...: unpacks them, and the dependencies that this system lacks. Installing would start their services.
unpack_from_debian() {
  if [[ -e "$1/installed" ]]; then return 0; fi
  say "unpacking ${*:2}"
  rm -rf "$1"
  mkdir -p "$1"
  local packages package
  mapfile -t packages < <(apt-get install --simulate --no-install-recommends "${@:2}" | awk '$1 == "Inst" { print $2 }')
  (cd "$1" && apt-get download -q "${@:2}" "${packages[@]}" >&2) || die "cannot download ${*:2}: run apt-get update"
  for package in "$1"/*.deb; do dpkg -x "$package" "$1" || die "cannot unpack $package"; done
  rm "$1"/*.deb
  touch "$1/installed"
}

# Unpacks PostgreSQL, and names it in KVORUM_TEST_POSTGRES. Unlike conda-forge's build, Debian's runs from a copy, which
# root needs to start it as another user.
install_postgres() {
  local prefix="$CARGO_TARGET_DIR/postgresql" package
  if [[ ! -e "$prefix/installed" ]]; then
    have apt-get || return 1
    # A clean machine has no package lists, or outdated ones.
    if [[ $EUID -eq 0 ]]; then apt-get update -q >&2 || true; fi
    package=$(apt-cache depends postgresql | awk '$1 == "Depends:" && $2 ~ /^postgresql-[0-9]+$/ { print $2 }') || true
    [[ -n "$package" ]] || return 1
    (unpack_from_debian "$prefix" "$package") || return 1
  fi
  export KVORUM_TEST_POSTGRES="$prefix"
}

# Installs the receivers under the target directory, and names them in the variables that the tests read.
install_receivers() {
  install_postgres || die "cannot unpack PostgreSQL: use Debian or Ubuntu, and run apt-get update"
  export KVORUM_TEST_PGBOUNCER="$CARGO_TARGET_DIR/pgbouncer" KVORUM_TEST_KCAT="$CARGO_TARGET_DIR/kcat"
  export KVORUM_TEST_RABBITMQ="$CARGO_TARGET_DIR/rabbitmq-$RABBITMQ_VERSION"
  unpack_from_debian "$KVORUM_TEST_PGBOUNCER" pgbouncer
  # kcat has librdkafka's mock of a Kafka broker.
  unpack_from_debian "$KVORUM_TEST_KCAT" kcat
  install_from_conda_forge "$KVORUM_TEST_RABBITMQ" "rabbitmq-server=$RABBITMQ_VERSION" ||
    die "cannot install RabbitMQ: install micromamba"
  install_minio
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
