#!/usr/bin/env bash
# Runs a command with a TMPDIR of its own. Removes that directory afterwards, with whatever killed
# processes left in it, and the links to it that Nix made for its collector.
#
#   testnet/scripts/with-temp-dir.sh PROGRAM [ARGUMENT...]
set -euo pipefail

dir=$(mktemp -d "$(realpath "${TMPDIR:-/tmp}")/attic.XXXX")
# Tests also run programs as other users.
chmod 1777 "$dir"

remove() {
  local as_root=() roots=${NIX_STATE_DIR:-/nix/var/nix}/gcroots/auto
  [ "$(id -u)" = 0 ] || as_root=(sudo --non-interactive --)
  "${as_root[@]}" rm -rf --one-file-system "$dir" || true
  [ ! -d "$roots" ] || "${as_root[@]}" find "$roots" -lname "$dir/*" -delete || true
}
trap remove EXIT

TMPDIR=$dir "$@"
