#!/usr/bin/env bash
# Fetches attic's own client from the nixpkgs in flake.lock, as LINK/bin/attic. Needs root, GitHub and
# cache.nixos.org.
#
#   testnet/scripts/attic-client.sh LINK
set -euo pipefail
link=$(realpath --no-symlinks "$1")
cd "$(dirname "$0")/../.."

testnet/scripts/prepare.sh
# Debian 12's Nix is too old to evaluate nixpkgs. The newer one gets a store of its own, as it would
# change the machine's database.
testnet/scripts/newer-nix.sh trixie
store=$(mktemp -d)
trap 'rm -rf "$store"' EXIT

revision=$(python3 -c 'import json; print(json.load(open("flake.lock"))["nodes"]["nixpkgs"]["locked"]["rev"])')
path=$("${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-nix/trixie/bin/nix" --extra-experimental-features 'nix-command flakes' \
  eval --store "$store" --raw "github:NixOS/nixpkgs/$revision#attic-client")
nix-store --realise "$path" --add-root "$link"
