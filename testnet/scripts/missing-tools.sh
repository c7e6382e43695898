#!/usr/bin/env bash
# Prints a line for each tool of the tests that this machine lacks: a nextest filterset for the tests
# that need it, a tab, and its name with the way to get it.
#
#   testnet/scripts/missing-tools.sh [long]      "long" adds the tools that only long tests need
#
# A test that needs a tool has `with_TOOL` in its name or in that of its module. The tests look for
# their tools in testnet/src/tools.rs.
set -euo pipefail
cache=${XDG_CACHE_HOME:-$HOME/.cache}

as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo -- "$@"; fi
}

if ! as_root true 2>/dev/null; then
  printf '%s\t%s\n' 'binary_id(testnet::it) - test(/^layers::/)' "root (run as root, or install sudo)"
  exit
fi

# need TOOL DESCRIPTION CHECK...
need() {
  "${@:3}" >/dev/null 2>&1 || printf 'test(with_%s)\t%s\n' "$1" "$2"
}

# can_mount TYPE MKFS: tries it, as a container may lack the driver or loop devices.
can_mount() {
  local dir status=0
  dir=$(mktemp -d)
  truncate --size 200M "$dir/image"
  mkdir "$dir/mount"
  as_root "$2" "$dir/image" && as_root mount -t "$1" -o loop "$dir/image" "$dir/mount" &&
    as_root umount "$dir/mount" || status=1
  rm -rf --one-file-system "$dir"
  return "$status"
}

garage=$cache/attic-node-garage/bin/garage
moto=$cache/attic-node-moto/bin/moto_server
has_s3() { [ -f "$garage" ] || [ -f "$moto" ]; }

need attic_client "attic's client (put attic into PATH, or set ATTIC_NODE_TEST_ATTIC)" \
  test -n "${ATTIC_NODE_TEST_ATTIC:-$(command -v attic)}"
need garage "Garage (testnet/scripts/garage.sh garage)" test -f "$garage"
need moto "moto (testnet/scripts/garage.sh moto)" test -f "$moto"

[ "${1:-}" = long ] || exit 0
need nixpkgs "nixpkgs' library (set ATTIC_NODE_TEST_NIXPKGS to a copy of nixpkgs)" test -n "${ATTIC_NODE_TEST_NIXPKGS:-}"
need s3 "an S3 server (testnet/scripts/garage.sh)" has_s3
need newer_nix "a newer Nix (testnet/scripts/newer-nix.sh)" compgen -G "$cache/attic-node-nix/[0-9]*/bin/nix"
need chromium "Chromium (apt-get install chromium-driver)" command -v chromedriver
need btrfs "btrfs (btrfs-progs, and a kernel with btrfs and loop devices)" can_mount btrfs mkfs.btrfs
need exfat "exFAT (exfatprogs, exfat-fuse, and a kernel with FUSE and loop devices)" can_mount exfat-fuse mkfs.exfat
