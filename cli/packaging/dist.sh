#!/usr/bin/env bash
# Builds the programs, Debian packages and OCI images of a release into target/dist/.
#
#   cli/packaging/dist.sh
#
# Needs Debian or Ubuntu with a C compiler, python3-venv and ca-certificates, and no root. The static
# program for the other processor needs gcc-aarch64-linux-gnu or gcc-x86-64-linux-gnu.
set -euo pipefail
cd "$(dirname "$0")/../.."

dist=target/dist
rm -rf $dist
mkdir -p $dist

for cpu in x86_64 aarch64; do
  # RHEL 8 and Debian 10, both of 2019, have glibc 2.28.
  cli/packaging/cross.sh zigbuild $cpu-unknown-linux-gnu.2.28 --profile dist
  cp "${CARGO_TARGET_DIR:-target}/cross/$cpu-unknown-linux-gnu/dist/attic-node" $dist/attic-node-$cpu-linux

  if cli/packaging/cross.sh has-static $cpu-unknown-linux-gnu; then
    cli/packaging/cross.sh static $cpu-unknown-linux-gnu --profile dist
    cp "${CARGO_TARGET_DIR:-target}/cross/static/$cpu-unknown-linux-gnu/dist/attic-node" $dist/attic-node-$cpu-linux-static
  else
    echo "NOT BUILT: attic-node-$cpu-linux-static" >&2
    [ -z "${ATTIC_NODE_TEST_STRICT:-}" ] || exit 1
  fi
done

for names in x86_64:amd64 aarch64:arm64; do
  program=$dist/attic-node-${names%:*}-linux architecture=${names#*:}
  cli/packaging/deb.sh "$program" "$architecture" "$dist/attic-node_$architecture.deb" "$dist/attic-node-$(uname -m)-linux"
  cli/packaging/image.sh "$program" "$architecture" "$dist/attic-node-$architecture.oci.tar"
done

cp cli/packaging/monitoring/* $dist
cd $dist
sums=$(sha256sum -- *)
echo "$sums" | tee SHA256SUMS
