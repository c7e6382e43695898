#!/usr/bin/env bash
# Checks that imports between crates go one way:
#
#   cli -> node -> p2p -> store core,  node -> store backends,  nothing -> testnet
#
# A build of the whole workspace unifies features and would hide a leak, so the dependencies of each
# crate are searched by name, and the core is compiled alone. layers.py checks the
# imports inside each crate.
#
# It also checks that a user's build has no code that only tests use.
set -euo pipefail
cd "$(dirname "$0")/../.."

failed=0

# refuse <label> <cargo tree arguments> -- <names it must not depend on>
refuse() {
  local what=$1 tree name
  shift
  local args=()
  while [ "$1" != -- ]; do args+=("$1"); shift; done
  shift
  tree=$(cargo tree --quiet --edges normal,build --prefix none --format '{p}' "${args[@]}")
  for name in "$@"; do
    if grep -qE "^$name v" <<<"$tree"; then
      echo "import rule: $what must not depend on $name" >&2
      failed=1
    fi
  done
}

run_time=(tokio axum hyper libp2p aws-sdk-s3 sled rustix)
refuse "store core" --package attic-store --no-default-features -- "${run_time[@]}"
refuse "store" --package attic-store --all-features -- libp2p axum clap attic-p2p attic-node-core
refuse "p2p" --package attic-p2p -- sled axum aws-sdk-s3 clap attic-node-core
refuse "node" --package attic-node-core -- clap indicatif attic-node testnet
refuse "the simulator" --package testnet-sim -- sled axum aws-sdk-s3 attic-node-core
# Direct dependencies only: through node, cli may reach everything.
refuse "cli" --package attic-node --depth 1 -- libp2p sled axum attic-p2p testnet

if [ "$(cargo tree --quiet --workspace --edges normal,build,dev --invert testnet --prefix none | wc -l)" != 1 ]; then
  echo "import rule: nothing may depend on testnet" >&2
  failed=1
fi

features=$(cargo tree --quiet --edges normal,build --target all --prefix none --format '{lib} {f}')
if grep -E '^attic.*\btesting\b' <<<"$features" >&2; then
  echo "import rule: the program must not turn on the feature testing" >&2
  failed=1
fi

# only_for_tests <file> <modules that it declares>
only_for_tests() {
  local module
  for module in "${@:2}"; do
    if [[ $(grep -B 1 "mod $module;" "$1") != '#[cfg('*'feature = "testing"'* ]]; then
      echo "import rule: $1 must declare $module behind the feature testing" >&2
      failed=1
    fi
  done
}
only_for_tests store/src/lib.rs seed
only_for_tests store/src/bucket.rs conformance memory
only_for_tests p2p/src/lib.rs fuzz
only_for_tests node/src/lib.rs fuzz testing
only_for_tests cli/src/lib.rs fuzz

# Everyday and long tests share one build only if the simulator changes no other crate's features.
features_of() {
  cargo tree --quiet --no-default-features --prefix none --format '{p} {f}' "$@" |
    sed -e '/^testnet-sim /d' -e 's/ (\*)$//' | sort -u
}
if ! diff <(features_of --workspace --exclude testnet-sim) <(features_of --workspace) >&2; then
  echo "import rule: the simulator must use only dependencies and features that other crates use" >&2
  failed=1
fi

if comm -23 <(features_of --edges normal,build --features testing) <(features_of --workspace) | grep . >&2; then
  echo "import rule: the program's feature testing must give these crates the features that the tests do" >&2
  failed=1
fi

testnet/scripts/layers.py || failed=1

cargo check --quiet --package attic-store --no-default-features
[ "$failed" = 0 ] && echo "import rule: holds"
exit "$failed"
