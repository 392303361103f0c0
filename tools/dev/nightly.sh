# `./dev nightly`: everything that the gate leaves out. Sourced by ./dev.

# Each has a function nightly_PART below, or else is a command of ./dev.
readonly NIGHTLY_PARTS=(docs crates collections faults clients queries cache splits scale s3 sinks monitoring console gpu
  engines compat chaos overload planted soak packages)

nightly_docs() {
  prepare
  check_documentation
}

nightly_crates() {
  install_rust
  package_crates --allow-dirty
}

nightly_collections() {
  prepare
  cargo test --locked "${BUILD[@]}" --lib -- --ignored --nocapture cost_at_a_million match_a_model_for_many_seeds
}

# One at a time, because a fault run judges progress by the clock. `./dev splits` runs the test that is left out.
nightly_faults() {
  prepare
  cargo test --locked "${BUILD[@]}" --no-run
  cargo test --locked "${BUILD[@]}" --test real -- --ignored --nocapture --test-threads 1 --skip three_regions
}

nightly_chaos() { ./dev chaos 300 20; }

nightly_planted() {
  ./dev planted tests
  ./dev planted
}

nightly_packages() {
  ./dev package
  ./dev package-check
}

# [PART...]: continues after a failure.
nightly() {
  local parts=("$@") part
  [[ $# -gt 0 ]] || parts=("${NIGHTLY_PARTS[@]}")
  for part in "${parts[@]}"; do
    [[ " ${NIGHTLY_PARTS[*]} " == *" $part "* ]] || die "nightly has no part $part: ${NIGHTLY_PARTS[*]}"
  done
  target_directory
  local logs="$CARGO_TARGET_DIR/nightly" rows=() status=0 began result
  mkdir -p "$logs"
  for part in "${parts[@]}"; do
    say "$part: see $logs/$part.log"
    began=$SECONDS
    # In the background, because a condition would switch `set -e` off within it.
    nightly_part "$part" >"$logs/$part.log" 2>&1 &
    if ! wait $!; then
      result=FAILED
      status=1
    elif grep -qi '^ *skipped: ' "$logs/$part.log"; then
      result="passed, with skipped tests"
    else
      result=passed
    fi
    rows+=("$(printf '%-14s %7s  %s' "$part" $(((SECONDS - began + 30) / 60)) "$result")")
  done
  printf '\n%-14s %7s  %s\n' part minutes result
  printf '%s\n' "${rows[@]}"
  return "$status"
}

nightly_part() {
  if declare -F "nightly_$1" >/dev/null; then
    "nightly_$1"
  else
    ./dev "$1"
  fi
}
