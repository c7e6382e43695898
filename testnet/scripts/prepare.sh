#!/usr/bin/env bash
# Installs the everyday tests' Debian packages, and builds corpus S.
#
#   testnet/scripts/prepare.sh [long|bench]
#
# "long" adds the long tests' packages and the machine image. "bench" adds those, wrk, iperf3 and
# the corpora L1, U1 and U2.
#
# Skips finished steps, so it takes a second the next time. Needs root (or sudo) for
# the packages and for /nix/store.
set -euo pipefail
cd "$(dirname "$0")"

as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo -- "$@"; fi
}

scope=${1:-everyday}
case $scope in
  everyday | long | bench) ;;
  *) echo "usage: prepare.sh [long|bench]" >&2; exit 2 ;;
esac

packages=(nix-bin python3 python3-venv util-linux curl iproute2 openssl caddy nginx-light procps tinyproxy-bin)
corpora=(S)
if [ "$scope" != everyday ]; then
  packages+=(btrfs-progs chromium-driver exfat-fuse exfatprogs faketime mmdebstrap nftables nodejs prometheus
    systemd-container)
fi
if [ "$scope" = bench ]; then
  packages+=(wrk iperf3)
  corpora+=(L1 U1 U2)
fi

missing=()
for package in "${packages[@]}"; do
  # nginx comes in several packages; any of them will do.
  [ "$package" = nginx-light ] && command -v nginx >/dev/null && continue
  grep -qx installed < <(dpkg-query -W -f '${db:Status-Status}\n' "$package" 2>/dev/null) ||
    missing+=("$package")
done
if [ ${#missing[@]} -gt 0 ]; then
  echo "prepare: installing ${missing[*]}" >&2
  as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq update
  as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
    "${missing[@]}" >/dev/null
fi

# A service that a package starts by itself would hold ports and a store lock.
for package in caddy nginx-light prometheus; do
  if [[ " ${missing[*]-} " == *" $package "* ]] && [ -d /run/systemd/system ]; then
    as_root systemctl disable --now "${package%-light}.service" >/dev/null 2>&1 || true
  fi
done

# Created as the user, or root would own ~/.cache of a new account.
corpus=${ATTIC_NODE_CORPUS:-${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-corpus}
mkdir -p "$corpus" 2>/dev/null || as_root mkdir -p "$corpus"
for name in "${corpora[@]}"; do
  if [ -s "$corpus/$name.paths" ] && [ -e "$(cat "$corpus/$name.env")" ]; then continue; fi
  echo "prepare: making corpus $name in $corpus" >&2
  # The package index may be older than the packages it names, or absent.
  as_root apt-get -qq update
  as_root env ATTIC_NODE_CORPUS="$corpus" ./make-corpus.sh "$name" >&2
done

machine=${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-machine
if [ "$scope" != everyday ] && [ ! -d "$machine" ]; then
  echo "prepare: making a Debian machine in $machine" >&2
  as_root ./machine-image.sh "$machine"
fi
