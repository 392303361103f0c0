#!/usr/bin/env bash
# The same as `./dev planted`.
exec "$(dirname "${BASH_SOURCE[0]}")/../dev" planted "$@"
