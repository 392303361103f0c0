# `./dev compat`: a rolling upgrade from the last release, with a rollback. Sourced by ./dev.

readonly LAST_RELEASE=91a38849

compat() {
  prepare
  local kvd="$CARGO_TARGET_DIR/released-$LAST_RELEASE/bin/kvd"
  [[ -x "$kvd" ]] || build_last_release "$CARGO_TARGET_DIR/released-$LAST_RELEASE"
  build_programs kvd kvctl jepsen
  say "a rolling upgrade from release $LAST_RELEASE under load, with a rollback and this build's kvctl"
  "$CARGO_TARGET_DIR/debug/jepsen" run rolling-upgrade --kvd "$kvd"
}

# FOLDER: unpacks the release there, and builds its kvd as bin/kvd, with the profile of its tests.
# Without that profile's optimisation, three nodes saturate two cores before the upgrade begins.
build_last_release() {
  local target="$CARGO_TARGET_DIR/released-target"
  say "building release $LAST_RELEASE"
  git cat-file -e "$LAST_RELEASE" || die "this clone lacks commit $LAST_RELEASE: run git fetch --unshallow"
  mkdir -p "$1/bin"
  # The files get the present time, since Cargo would otherwise take the crates of another release for these.
  git archive "$LAST_RELEASE" | tar -x -m -C "$1"
  (cd "$1" && CARGO_TARGET_DIR="$target" cargo build --locked -q --bin kvd)
  cp "$target/debug/kvd" "$1/bin"
}
