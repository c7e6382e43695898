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
# Installed servers are reused.
set -euo pipefail
export LC_ALL=C

garage_version=2.5.0
garage_packaged=2.2.0
moto_version=5.2.7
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
    # conda refuses an incomplete prefix left by an interrupted run.
    rm -rf "$1"
    "$manager" create --quiet --yes --prefix "$1" --override-channels --channel conda-forge \
      "garage=$garage_packaged" >&2 && return
  done
  return 1
}

garage_from_source() {
  if [ "$may_build" = false ]; then
    echo "garage.sh: install Garage: no package is available, and --no-build is set" >&2
    return 1
  fi
  # Build outside the checkout, to avoid its toolchain and settings. The build folder is
  # deleted on success.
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
  # Installed in place: a virtual environment contains its own path and cannot be moved.
  made=$root
  trap 'rm -rf "${made:?}"' EXIT
  # Only moto's dependencies for S3: its extra "server" installs those of every AWS service.
  rm -rf "$made" &&
    python3 -m venv "$made" &&
    "$made/bin/pip" install --quiet --disable-pip-version-check \
      "moto[s3]==$moto_version" flask==3.1.3 flask-cors==6.1.0 &&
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
    *) echo "garage.sh: unknown server: $name" >&2; exit 2 ;;
  esac
done
exit "$status"
