#!/usr/bin/env bash
# Runs a command of cargo whose end-to-end tests use the Nix that ATTIC_NODE_TEST_NIX names: "system"
# for Debian 12's, or a folder in ~/.cache/attic-node-nix with the programs in bin/. The default is
# the newest that newer-nix.sh has put there.
#
#   testnet/scripts/with-nix.sh PROGRAM [ARGUMENT...]
#
# A newer Nix upgrades each database that it opens. So it gets a /nix of its own for this run, with
# a copy of the test data.
set -euo pipefail
scripts=$(realpath "$(dirname "$0")")
cache=${XDG_CACHE_HOME:-$HOME/.cache}
versions=$cache/attic-node-nix
corpus=${ATTIC_NODE_CORPUS:-$cache/attic-node-corpus}

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo --)

if [ -z "${ATTIC_NODE_TEST_NIX:-}" ]; then
  newest=$(compgen -G "$versions/[0-9]*" | sort --version-sort | tail -n 1) || true
  ATTIC_NODE_TEST_NIX=${newest##*/}
  if [ -z "$newest" ] || ! "${as_root[@]}" unshare --mount true; then
    echo "with-nix: no newer Nix is installed, or it cannot get a mount namespace; going on with the machine's" >&2
    [ -z "${ATTIC_NODE_TEST_STRICT:-}" ] || exit 1
    ATTIC_NODE_TEST_NIX=system
  fi
fi
export ATTIC_NODE_TEST_NIX

if [ "$ATTIC_NODE_TEST_NIX" = system ]; then
  version=$(nix --version)
elif [ -x "$versions/$ATTIC_NODE_TEST_NIX/bin/nix" ]; then
  version=$("$versions/$ATTIC_NODE_TEST_NIX/bin/nix" --version)
  root=$(mktemp -d /var/tmp/attic-nix.XXXX)
  trap '"${as_root[@]}" rm -rf --one-file-system "$root"' EXIT
  export ATTIC_NODE_TEST_NIX_ROOT=$root

  # Tests also run Nix as users who cannot read the cache, so test-runner.sh mounts it here.
  install -d "$root"{,/nix,/programs,/debian}
  printf '%s\n' '#!/bin/sh' "exec $root/programs/bin/\${0##*/} \"\$@\"" >"$root/launcher"
  chmod 755 "$root/launcher"
  cp --no-dereference /usr/bin/nix{,-store} "$root/debian"

  in_corpus=("${as_root[@]}" env "NIX_CONF_DIR=$corpus/nixconf")
  "${in_corpus[@]}" nix copy --quiet --no-check-sigs --to "$root" "$(cat "$corpus/S.env")"
  # Upgrades the database before many tests try to at once.
  "${in_corpus[@]}" "$versions/$ATTIC_NODE_TEST_NIX/bin/nix-store" --store "$root" --init
else
  echo "with-nix: ATTIC_NODE_TEST_NIX must be \"system\", or the name of a folder in $versions" >&2
  echo "hint: $scripts/newer-nix.sh installs trixie and sid there" >&2
  exit 2
fi

host=$(rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
status=0
env "CARGO_TARGET_${host}_RUNNER=$scripts/test-runner.sh" "$@" || status=$?
echo "The end-to-end tests used ${version%%$'\n'*}."
exit "$status"
