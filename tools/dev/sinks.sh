# The tests of sinks against real receivers. Sourced by ./dev.

readonly RABBITMQ_VERSION=4.2

# PREFIX PACKAGE: unpacks it, and the dependencies that this system lacks. Installing it would start its service.
unpack_from_debian() {
  if [[ -e "$1/installed" ]]; then return 0; fi
  say "unpacking the package $2"
  rm -rf "$1"
  mkdir -p "$1"
  local packages package
  mapfile -t packages < <(apt-get install --simulate --no-install-recommends "$2" | awk '$1 == "Inst" { print $2 }')
  (cd "$1" && apt-get download -q "$2" "${packages[@]}" >&2) || die "cannot download $2: run apt-get update"
  for package in "$1"/*.deb; do dpkg -x "$package" "$1"; done
  rm "$1"/*.deb
  touch "$1/installed"
}

# Installs the receivers under the target directory, and names them in the variables that the tests read.
install_receivers() {
  have apt-get || die "PostgreSQL and kcat are unpacked from the system's packages: run this on Debian or Ubuntu"
  export KVORUM_TEST_POSTGRES="$CARGO_TARGET_DIR/postgresql" KVORUM_TEST_KCAT="$CARGO_TARGET_DIR/kcat"
  export KVORUM_TEST_RABBITMQ="$CARGO_TARGET_DIR/rabbitmq-$RABBITMQ_VERSION"
  # Unlike conda-forge's build, this one runs from a copy, which root needs to start it as another user.
  local postgres
  postgres=$(apt-cache depends postgresql | awk '$1 == "Depends:" && $2 ~ /^postgresql-[0-9]+$/ { print $2 }') || true
  [[ -n "$postgres" ]] || die "apt knows no package postgresql: run apt-get update"
  unpack_from_debian "$KVORUM_TEST_POSTGRES" "$postgres"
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
