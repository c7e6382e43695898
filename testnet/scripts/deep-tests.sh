#!/usr/bin/env bash
# Runs the tests in modules named `deep`: the larger models of the bucket's collector and of the
# handover. They need neither root nor other programs, so it installs nothing but nextest.
#
#   testnet/scripts/deep-tests.sh [arguments for cargo nextest run]
set -euo pipefail
cd "$(dirname "$0")/../.."

testnet/scripts/nextest.sh
# The same crates as in test.sh: fewer have other features, and would be compiled again.
exec cargo nextest run --workspace --no-default-features --exclude testnet-sim --profile deep --run-ignored all "$@"
