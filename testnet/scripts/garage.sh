#!/usr/bin/env bash
# Puts real S3 servers into cache folders, for tests; installs nothing elsewhere. Needs no root.
#
#   testnet/scripts/garage.sh [--no-build] [garage] [moto]      both, unless one is named
#
# Result:
#   ${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-garage/bin/garage   Garage: in seconds from conda-forge where
#                                                                  there is a micromamba, mamba or conda;
#                                                                  else built from source, about 25 minutes
#                                                                  on two processors (not with --no-build)
#   ${XDG_CACHE_HOME:-$HOME/.cache}/attic-node-moto/bin/moto_server   a second implementation, from PyPI
# What is there already is kept. Then
#
#   ATTIC_NODE_TEST_S3=1 testnet/scripts/long-tests.sh s3
#
# runs the tests that want them, and fails where one is missing; without the variable they say so.
set -euo pipefail
export LC_ALL=C

garage_version=2.5.0
garage_packaged=2.2.0
moto_version=5.2.5
cache=${XDG_CACHE_HOME:-$HOME/.cache}

garage() {
  local root=$cache/attic-node-garage
  if "$root/bin/garage" --version >/dev/null 2>&1; then
    echo "garage: $("$root/bin/garage" --version) (kept)"
    return
  fi
  garage_from_package "$root" || garage_from_source "$root" || return
  echo "garage: $("$root/bin/garage" --version) in $root"
}

garage_from_package() {
  local manager
  for manager in micromamba mamba conda; do
    command -v "$manager" >/dev/null || continue
    # A prefix that an interrupted run left half made is no environment, and would be refused.
    rm -rf "$1"
    "$manager" create --quiet --yes --prefix "$1" --override-channels --channel conda-forge \
      "garage=$garage_packaged" >&2 && return
  done
  return 1
}

garage_from_source() {
  if [ "$may_build" = false ]; then
    echo "garage.sh: no package of Garage here, and it is not to be built" >&2
    return 1
  fi
  # Not from within the checkout, whose toolchain and settings are those of the node. The folder that
  # it is built in lies beside the result, and goes when that is there.
  mkdir -p "$1"
  (cd "$1" && env -u CARGO_TARGET_DIR -u RUSTFLAGS -u RUSTUP_TOOLCHAIN cargo install garage \
    --version "$garage_version" --locked --no-default-features \
    --features bundled-libs,sqlite,lmdb --root "$1" --target-dir "$1/build") || return
  rm -rf "$1/build"
}

moto() {
  local root=$cache/attic-node-moto
  if [ -x "$root/bin/moto_server" ]; then
    echo "moto: kept"
    return
  fi
  # Complete or not there. Not made elsewhere and moved: a virtual environment names its own folder.
  made=$root
  trap 'rm -rf "${made:?}"' EXIT
  # Of moto what its server needs for S3 alone; its own extra "server" brings everything of AWS.
  rm -rf "$made" &&
    python3 -m venv "$made" &&
    "$made/bin/pip" install --quiet --disable-pip-version-check \
      "moto[s3]==$moto_version" flask flask-cors &&
    "$made/bin/python" -c 'import moto.server' || return
  trap - EXIT
  echo "moto: $moto_version in $root"
}

may_build=true
if [ "${1:-}" = --no-build ]; then
  may_build=false
  shift
fi
wanted=("$@")
[ ${#wanted[@]} -gt 0 ] || wanted=(moto garage)
status=0
for name in "${wanted[@]}"; do
  case $name in
    garage) garage || status=$? ;;
    moto) moto || status=$? ;;
    *) echo "garage.sh: no such server: $name" >&2; exit 2 ;;
  esac
done
exit "$status"
