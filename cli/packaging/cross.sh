#!/usr/bin/env bash
# Runs cargo for another system, with zig as its C compiler and linker. Installs missing tools.
#
#   cli/packaging/cross.sh check|zigbuild TARGET [arguments for cargo]
#
# The standard libraries come from conda-forge if micromamba is installed, and else from rustup.
set -euo pipefail
cd "$(dirname "$0")/../.."
verb=$1 target=$2
shift 2

tools=${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-cross
if [ ! -x "$tools/zig/bin/cargo-zigbuild" ]; then
  python3 -m venv "$tools/zig"
  "$tools/zig/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild==0.24.1 ziglang==0.17.1
fi
PATH=$tools/zig/bin:$PATH

if command -v micromamba >/dev/null; then
  [ -x "$tools/rust/bin/cargo" ] ||
    micromamba create --quiet --yes --no-deps --prefix "$tools/rust" --channel conda-forge rust=1.94.0 \
      rust-std-{x86_64-unknown-linux-gnu,aarch64-unknown-linux-gnu,aarch64-apple-darwin}=1.94.0
  PATH=$tools/rust/bin:$PATH
else
  # A Linux target may end in the oldest glibc to run on.
  rustup target add "${target%%.*}"
fi

exec cargo-zigbuild "$verb" --locked --target "$target" --target-dir "${CARGO_TARGET_DIR:-target}/cross" "$@"
