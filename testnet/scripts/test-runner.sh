#!/usr/bin/env bash
# Runs an end-to-end test as root and with the Nix that with-nix.sh has prepared, and other tests as they are.
#
#   testnet/scripts/test-runner.sh PROGRAM [ARGUMENT...]
set -euo pipefail

[ "${NEXTEST_BINARY_ID:-}" = testnet::it ] || exec "$@"
cache=${XDG_CACHE_HOME:-$HOME/.cache}

# Some tests set PATH themselves. So the Nix takes the place of /usr/bin/nix, to which the other programs link.
if [ -n "${ATTIC_NODE_TEST_NIX_ROOT:-}" ]; then
  # shellcheck disable=SC2016 # The inner shell expands these.
  set -- unshare --mount sh -ec '
    mount --bind "$ATTIC_NODE_TEST_NIX_ROOT/nix" /nix
    mount --bind "$0" "$ATTIC_NODE_TEST_NIX_ROOT/programs"
    mount --bind "$ATTIC_NODE_TEST_NIX_ROOT/launcher" /usr/bin/nix
    exec "$@"' "$cache/attic-node-nix/$ATTIC_NODE_TEST_NIX" "$@"
fi
[ "$EUID" != 0 ] || exec "$@"

# The test data is in the cache of the user.
keep=("XDG_CACHE_HOME=$cache")
for name in $(compgen -e); do
  case $name in
    ATTIC_NODE_* | RUST_* | TMPDIR) keep+=("$name=${!name}") ;;
  esac
done
# Passed on through `env`, since sudoers may forbid `sudo -E`. SUDO_USER goes as in test.sh.
exec sudo -- env -u SUDO_USER "${keep[@]}" "$@"
