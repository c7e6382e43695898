#!/usr/bin/env bash
# Runs cargo for another system. Installs missing tools, except for GCC.
#
#   cli/packaging/cross.sh check|zigbuild|static|has-static TARGET [arguments for cargo]
#
# `check` and `zigbuild` use zig as the C compiler and linker. zig has no static glibc, so `static`
# uses Debian's GCC for the target, with a glibc of 2.34 or later: older ones load their resolver at
# run time. `has-static` only tells whether that is installed.
#
# The standard libraries come from rustup. Where that has no access to its server, they come from
# conda-forge, with an older compiler: see older-rustc.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."
verb=$1 target=$2
shift 2

gcc=${target/-unknown/}-gcc
if [[ $verb = *static ]]; then
  if ! glibc_minor=$(echo __GLIBC_MINOR__ | "$gcc" -E -P -include features.h - | tail -n 1) || [ "$glibc_minor" -lt 34 ]; then
    echo "a static program for $target needs $gcc with glibc 2.34 or later, as in Debian 12 and Ubuntu 22.04" >&2
    exit 1
  fi
  [ "$verb" = static ] || exit 0
fi

tools=${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-cross
if [ ! -x "$tools/zig/bin/cargo-zigbuild" ]; then
  python3 -m venv "$tools/zig"
  "$tools/zig/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild==0.25.1 ziglang==0.17.1
fi
PATH=$tools/zig/bin:$PATH

# A Linux target may end in the oldest glibc to run on.
rust_target=${target%%.*}
version=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
# Since rustup 1.30, `target add` fails if the toolchain is not installed yet.
if ! rustup toolchain install "$version" --no-self-update --profile minimal --target "$rust_target"; then
  version=1.96.0
  echo "cross.sh: taking Rust $version from conda-forge instead" >&2
  [ -d "$tools/rust-$version/lib/rustlib/$rust_target" ] ||
    micromamba create --quiet --yes --no-deps --prefix "$tools/rust-$version" --channel conda-forge "rust=$version" \
      rust-std-{x86_64-unknown-linux-gnu,"$rust_target"}="$version"
  PATH=$tools/rust-$version/bin:$PATH
  export RUSTC_WORKSPACE_WRAPPER=$PWD/cli/packaging/older-rustc.sh
  set -- --ignore-rust-version "$@"
fi

target_dir=${CARGO_TARGET_DIR:-target}/cross
if [ "$verb" != static ]; then
  exec cargo-zigbuild "$verb" --locked --target "$target" --target-dir "$target_dir" "$@"
fi

# Without dlsym, the crate getrandom would miss the system call, and need /dev/random.
export TARGET_CC=$gcc RUSTFLAGS="-C target-feature=+crt-static -C linker=$gcc --cfg getrandom_backend=\"linux_getrandom\""
exec cargo build --locked --target "$target" --target-dir "$target_dir/static" "$@"
