#!/usr/bin/env bash
# Checks that the program compiles from the source that the Nix package gets, and that the manual
# stays out of that source. Needs Nix, but neither nixpkgs nor root.
#
#   testnet/scripts/nix-source.sh
set -euo pipefail
cd "$(dirname "$0")/../.."

# Nix refuses a store below a symbolic link.
work=$(realpath "$(mktemp -d)")
trap 'chmod -R u+w "$work" && rm -rf "$work"' EXIT

fail() {
  echo "nix-source: $1: see cli/packaging/nix/source.nix" >&2
  exit 1
}

# source_of CLONE: prints the store path of its package's source.
source_of() {
  # shellcheck disable=SC2016 # Nix expands these.
  nix-instantiate --store "$work/store" --option build-users-group '' --read-write-mode --eval --argstr clone "$1" --expr '
    { clone }:
    let
      package = import "${clone}/cli/packaging/nix/package.nix";
      standIns = builtins.mapAttrs (_: _: { }) (builtins.functionArgs package);
    in
    "${(package (standIns // { rustPlatform.buildRustPackage = arguments: arguments; })).src}"' | tr -d '"'
}

source=$(source_of "$(pwd -P)")
cargo fetch --quiet --locked --target "$(rustc -vV | sed -n 's/^host: //p')"
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# Files in a store date from 1970, so cargo would take any earlier build for up to date. A copy is new.
cp -R "$work/store$source" "$work/source"
chmod -R u+w "$work/source"
cd "$work/source"
cargo check --quiet --offline --locked --target-dir "$target_dir" || fail "the package's source does not compile"

# The copy now plays a clone in which somebody works.
ln -s . "$work/link"
mkdir -p .git docs target cli/fuzz/target
touch README.md CHANGELOG.md CONTRIBUTING.md docs/page.md cli/src/main.rs~
ln -sfn "$source" result
[ "$(source_of "$work/link/source")" = "$source" ] || fail "the manual, a build or a symbolic link changes the source"

mkdir -p cli/src/{docs,target}
touch cli/README.md
changed=$(source_of "$work/link/source")
for file in cli/src/{docs,target} cli/README.md; do
  [ -e "$work/store$changed/$file" ] || fail "the source would lack a new $file"
done
echo "nix-source: holds"
