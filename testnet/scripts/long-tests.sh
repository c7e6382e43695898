#!/usr/bin/env bash
# Runs the tests that test.sh leaves out: simulations, crash loops, S3 servers, clusters under faults,
# and the examples in the documentation.
#
#   testnet/scripts/long-tests.sh [arguments for cargo nextest run]
set -euo pipefail
cd "$(dirname "$0")/../.."

testnet/scripts/test.sh --profile long "$@"
[ $# -gt 0 ] || cargo test --workspace --doc --quiet
