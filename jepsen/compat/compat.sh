# `./dev compat`: the checks of the two compatibility promises that need the last release built. Sourced by ./dev.

readonly RELEASED_COMMIT=6dbf6f1 SEMVER_CHECKS_VERSION=0.51.0

compat() {
  local parts=("$@") part
  [[ $# -gt 0 ]] || parts=(api kvctl upgrade)
  for part in "${parts[@]}"; do
    [[ "$part" =~ ^(api|kvctl|upgrade)$ ]] || die "compat has no part $part: api, kvctl or upgrade"
  done
  prepare
  released="$CARGO_TARGET_DIR/released-$RELEASED_COMMIT"
  if [[ ! -e "$released/Cargo.toml" ]]; then
    git cat-file -e "$RELEASED_COMMIT" || die "this clone lacks commit $RELEASED_COMMIT: run git fetch --unshallow"
    mkdir -p "$released" && git archive "$RELEASED_COMMIT" | tar -x -C "$released"
  fi
  for part in "${parts[@]}"; do "compat_$part"; done
  say "compatible with release $RELEASED_COMMIT: ${parts[*]}"
}

# The released programs are not optimized, which keeps their build short.
compat_build() {
  say "building release $RELEASED_COMMIT and this checkout"
  (cd "$released" && CARGO_TARGET_DIR=target CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
    cargo build --locked -q --bin kvd --bin kvctl)
  cargo build --locked -q --workspace --tests
}

compat_api() {
  local tools="$CARGO_TARGET_DIR/semver-checks"
  say "the API of the public crates"
  [[ -x "$tools/bin/cargo-semver-checks" ]] ||
    CARGO_PROFILE_DEV_DEBUG=false cargo install -q --locked --debug --root "$tools" "cargo-semver-checks@$SEMVER_CHECKS_VERSION"
  "$tools/bin/cargo-semver-checks" semver-checks --baseline-root "$released" --release-type minor --default-features \
    -p kvorum-api -p kvorum-client -p kvorum-analytics
}

compat_kvctl() {
  compat_build
  say "the released kvctl against this server"
  KVORUM_TEST_KVCTL="$released/target/debug/kvctl" run_tests --workspace --test integration -- compatibility::released_command
}

compat_upgrade() {
  compat_build
  say "a rolling upgrade from the released kvd under load, with a rollback"
  "$CARGO_TARGET_DIR/debug/jepsen" run rolling-upgrade --kvd "$released/target/debug/kvd"
  say "the change from plaintext to TLS between nodes"
  KVORUM_TEST_RELEASED_KVD="$released/target/debug/kvd" run_tests --workspace --test integration -- released_cluster
}
