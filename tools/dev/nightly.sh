# `./dev nightly`: everything that the gate leaves out. Sourced by ./dev.

# Each is a command of ./dev, or has a function nightly_PART below.
readonly NIGHTLY_PARTS=(docs collections clients queries cache splits scale s3 sinks monitoring console gpu engines compat
  chaos planted soak package-check)

# The tests that are ignored only for their length.
nightly_collections() {
  run_tests --filter tests:: --ignored cost_at_a_million --ignored for_many_seeds -- "${BUILD[@]}" --lib
}

nightly_docs() { check_documentation; }

nightly_planted() { jepsen/planted.sh; }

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
    prepare
    "nightly_$1"
  else
    ./dev "$1"
  fi
}
