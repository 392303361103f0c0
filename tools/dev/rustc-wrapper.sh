#!/usr/bin/env bash
# Cargo runs this in place of rustc. It turns optimization off for the tests, examples and tools that take longer to
# optimize than to run. A profile cannot do that, because it applies to the package's library too.
crate=
is_test=false
is_example=false
is_dev_profile=false
previous=
for argument in "$@"; do
  if [[ "$previous" == --crate-name ]]; then crate=$argument; fi
  case "$argument" in
    --test) is_test=true ;;
    */examples/*.rs) is_example=true ;;
    opt-level=1) is_dev_profile=true ;;
  esac
  previous=$argument
done

# Model checkers are optimized even in the inner loop.
if [[ "$crate" == *_model ]]; then exec "$@" -C opt-level=1; fi
$is_dev_profile || exec "$@"
case "$crate" in
  # Kernels, history checkers and counted instructions.
  kvorum_analytics | memory | check | instructions) ;;
  kvload | kvquery) exec "$@" -C opt-level=0 ;;
  *) if $is_test || $is_example; then exec "$@" -C opt-level=0; fi ;;
esac
exec "$@"
