#!/usr/bin/env bash
# Packs a built program as a Debian package.
#
#   cli/packaging/deb.sh PROGRAM ARCHITECTURE OUTPUT [NATIVE]
#
# NATIVE writes the manual and the completions when PROGRAM cannot run on this machine.
set -euo pipefail
umask 022
program=$1 architecture=$2 output=$3 native=${4:-$1}
here=$(dirname "$0")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

put() { install -D -m 644 /dev/stdin "$root/$1"; }

install -D "$program" "$root/usr/bin/attic-node"
install -D -m 644 -t "$root/lib/systemd/system" "$here"/*.service
put usr/share/attic-node/config.toml <"$here/config.toml"
put usr/share/doc/attic-node/copyright <"$here/../../LICENSE"
install -D -m 644 -t "$root/usr/share/attic-node" "$here"/monitoring/*
"$native" completions bash | put usr/share/bash-completion/completions/attic-node
"$native" completions zsh | put usr/share/zsh/vendor-completions/_attic-node
"$native" completions fish | put usr/share/fish/vendor_completions.d/attic-node.fish
"$native" man "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*

size=$(du -sk "$root" | cut -f1)
version=$("$native" --version | cut -d' ' -f2)
install -D -t "$root/DEBIAN" "$here"/debian/*
put DEBIAN/control <<END
Package: attic-node
Version: $version
Architecture: $architecture
Maintainer: The attic-node project <maintainer@example.invalid>
Installed-Size: $size
Depends: libc6 (>= 2.28), passwd
Recommends: ca-certificates
Section: devel
Priority: optional
Description: peer-to-peer replicated Nix binary cache
 Build once; your other machines fetch it from each other, without a server.
END

# Ubuntu's default is zstd, which Debian reads only since version 12.
dpkg-deb --root-owner-group "-Z${DPKG_DEB_COMPRESSOR_TYPE:-xz}" --build "$root" "$output" >/dev/null
