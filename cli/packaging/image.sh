#!/usr/bin/env bash
# Packs a built program as an OCI image of one layer, with Debian's C library and certificates.
#
#   cli/packaging/image.sh PROGRAM ARCHITECTURE OUTPUT
set -euo pipefail
umask 022
program=$1 architecture=$2 output=$3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root image=$work/image user=7745
mkdir -p "$root"/{bin,data,lib,etc/ssl/certs,usr/share/doc} "$image/blobs/sha256"

(cd "$work" && apt-get -qq -o APT::Sandbox::User="$(id -un)" download "libc6-$architecture-cross" ca-certificates)
for package in "$work"/*.deb; do dpkg-deb --extract "$package" "$work/debian"; done
cp -L "$work"/debian/usr/*-linux-gnu/lib/{ld-linux*,lib{c,m,dl,pthread,resolv}}.so.? "$root/lib"
cp "$work"/debian/usr/share/doc/libc6-*/copyright "$root/usr/share/doc/libc6"
cat "$work"/debian/usr/share/ca-certificates/mozilla/* >"$root/etc/ssl/certs/ca-certificates.crt"
ln -s lib "$root/lib64"
install "$program" "$root/bin/attic-node"
echo "attic-node:x:$user:$user::/data:" >"$root/etc/passwd"

pack() { tar --sort=name --mtime=@0 --numeric-owner --owner="$1" --group="$1" "${@:2}"; }
pack 0 -cf "$work/layer" -C "$root" bin etc lib lib64 usr
pack $user -rf "$work/layer" -C "$root" data

digest() { sha256sum "$1" | cut -d' ' -f1; }

# Stores standard input as a blob of a media type, and prints the fields of its descriptor.
blob() {
  cat >"$work/blob"
  printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %d' \
    "$1" "$(digest "$work/blob")" "$(stat -c %s "$work/blob")"
  mv "$work/blob" "$image/blobs/sha256/$(digest "$work/blob")"
}

layer=$(gzip -n <"$work/layer" | blob layer.v1.tar+gzip)
config=$(blob config.v1+json <<END
{
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "User": "$user:$user",
    "Entrypoint": ["/bin/attic-node"],
    "Cmd": ["up"],
    "Env": ["PATH=/bin", "ATTIC_NODE_DATA_DIR=/data", "ATTIC_NODE_HTTP_LISTEN=0.0.0.0:7745"],
    "ExposedPorts": {"7745/tcp": {}, "7746/tcp": {}},
    "Volumes": {"/data": {}}
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest "$work/layer")"]}
}
END
)
manifest=$(blob manifest.v1+json <<<"{\"schemaVersion\": 2, \"config\": {$config}, \"layers\": [{$layer}]}")
name='"annotations": {"org.opencontainers.image.ref.name": "attic-node:latest"}'
echo "{\"schemaVersion\": 2, \"manifests\": [{$manifest, $name}]}" >"$image/index.json"
echo '{"imageLayoutVersion": "1.0.0"}' >"$image/oci-layout"
pack 0 -cf "$output" -C "$image" blobs index.json oci-layout
