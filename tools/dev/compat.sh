# `./dev compat`: the checks of the two compatibility promises that need the releases built. Sourced by ./dev.

# Oldest first.
readonly RELEASES=(6dbf6f1 b1764067 79f1e03a 91a38849) SEMVER_CHECKS_VERSION=0.51.0

compat() {
  local parts=("$@") part release
  [[ $# -gt 0 ]] || parts=(api kvctl upgrade)
  for part in "${parts[@]}"; do
    [[ "$part" =~ ^(api|kvctl|upgrade)$ ]] || die "compat has no part $part: api, kvctl or upgrade"
  done
  prepare
  for release in ${KVORUM_TEST_RELEASE:-"${RELEASES[@]}"}; do
    released="$CARGO_TARGET_DIR/released-$release"
    if [[ ! -e "$released/Cargo.toml" ]]; then
      git cat-file -e "$release" || die "this clone lacks commit $release: run git fetch --unshallow"
      mkdir -p "$released" && git archive "$release" | tar -x -m -C "$released"
    fi
    for part in "${parts[@]}"; do "compat_$part"; done
    say "compatible with release $release: ${parts[*]}"
  done
}

# The released programs are not optimized, and share their dependencies, which keeps their builds short.
released_cargo_build() {
  # Cargo tells sources apart by their times, and would take another release's crates for these.
  find "$released" -type f -exec touch {} +
  (cd "$released" && CARGO_TARGET_DIR="$CARGO_TARGET_DIR/released-target" CARGO_PROFILE_DEV_OPT_LEVEL=0 \
    CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 cargo build --locked -q "$@")
}

compat_build() {
  if [[ ! -x "$released/bin/kvctl" ]]; then
    say "building release $release"
    local target="$CARGO_TARGET_DIR/released-target"
    released_cargo_build --bin kvd --bin kvctl
    mkdir -p "$released/bin" && cp "$target/debug/kvd" "$target/debug/kvctl" "$released/bin"
  fi
  cargo build --locked -q "${BUILD[@]}" --bins --test integration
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
  KVORUM_TEST_KVCTL="$released/bin/kvctl" run_tests --filter compatibility::released_command -- "${BUILD[@]}" --test integration
  say "gets and puts of the released client through conversions"
  local program=server/tests/released/carts.rs
  if ! cmp -s "$program" "$released/bin/carts.rs"; then
    mkdir -p "$released/client/src/bin" && cp "$program" "$released/client/src/bin"
    released_cargo_build -p kvorum-client --no-default-features --bin carts
    cp "$CARGO_TARGET_DIR/released-target/debug/carts" "$program" "$released/bin"
  fi
  KVORUM_TEST_RELEASED_CARTS="$released/bin/carts" \
    run_tests --filter compatibility::gets_and_puts -- "${BUILD[@]}" --test integration
}

compat_upgrade() {
  compat_build
  say "a rolling upgrade from the released kvd under load, with a rollback"
  "$CARGO_TARGET_DIR/debug/jepsen" run rolling-upgrade --kvd "$released/bin/kvd"
  if [[ "$release" == 6dbf6f1 ]]; then
    say "the change from plaintext to TLS between nodes"
    KVORUM_TEST_RELEASED_KVD="$released/bin/kvd" \
      run_tests --filter released_cluster --ignored released_cluster -- "${BUILD[@]}" --test integration
  fi
}
