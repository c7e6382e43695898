#!/usr/bin/env bash
# Runs a command with a TMPDIR of its own. Removes that directory afterwards, with whatever killed
# processes left in it, and the links to it that Nix made for its collector.
#
#   testnet/scripts/with-temp-dir.sh PROGRAM [ARGUMENT...]
set -euo pipefail

dir=$(mktemp -d "$(realpath "${TMPDIR:-/tmp}")/attic.XXXX")
# Tests also run programs as other users.
chmod 1777 "$dir"

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo --non-interactive --)

remove() {
  local roots=${NIX_STATE_DIR:-/nix/var/nix}/gcroots
  ! mountpoint --quiet "$dir" || "${as_root[@]}" umount --lazy "$dir" || true
  "${as_root[@]}" rm -rf --one-file-system "$dir" || true
  [ ! -d "$roots" ] || "${as_root[@]}" find "$roots" -lname "$dir/*" -delete || true
}
trap remove EXIT

# Test machines keep their changes here, in overlays. A container's own overlay cannot hold those.
if [ "$(stat --file-system --format %T "$dir")" = overlayfs ]; then
  "${as_root[@]}" mount -t tmpfs -o size=80% tmpfs "$dir" || echo "test machines need a TMPDIR that is no overlay" >&2
fi

TMPDIR=$dir "$@"
