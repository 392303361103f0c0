#!/usr/bin/env bash
# Cargo runs this in place of rustc. It turns optimization off for the test binaries that take minutes to optimize and
# spend little time in their own code. A profile cannot do that, because it applies to the package's library too.
crate=
is_test=false
previous=
for argument in "$@"; do
  if [[ "$previous" == --crate-name ]]; then crate=$argument; fi
  if [[ "$argument" == --test ]]; then is_test=true; fi
  previous=$argument
done

if $is_test; then
  case "$crate" in
    kvorum_api | kvorum_client | kvorum_consensus | kvorum_server | kvorum_jepsen | kvctl | kvload | integration)
      exec "$@" -C opt-level=0
      ;;
  esac
fi
exec "$@"
