#!/usr/bin/env bash
# The test runner of a user other than root: runs the end-to-end tests with sudo, and others as they are.
#
#   testnet/scripts/as-root.sh PROGRAM [ARGUMENT...]
set -euo pipefail

[ "${NEXTEST_BINARY_ID:-}" = testnet::it ] || exec "$@"

# The test data is in the cache of the user.
export XDG_CACHE_HOME=${XDG_CACHE_HOME:-$HOME/.cache}
keep=()
for name in $(compgen -e); do
  case $name in
    ATTIC_NODE_* | RUST_* | TMPDIR | XDG_CACHE_HOME) keep+=("$name=${!name}") ;;
  esac
done
# Passed on through `env`, since sudoers may forbid `sudo -E`. SUDO_USER goes as in test.sh.
exec sudo -- env -u SUDO_USER "${keep[@]}" "$@"
