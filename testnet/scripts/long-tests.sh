#!/usr/bin/env bash
# Runs the examples in the documentation, the simulator's tests, and those in modules named `long`:
# crash loops, S3 servers, clusters under faults.
#
#   testnet/scripts/long-tests.sh [arguments for cargo nextest run]
set -euo pipefail
cd "$(dirname "$0")/../.."

[ $# -gt 0 ] || cargo test --workspace --no-default-features --doc --quiet
exec testnet/scripts/test.sh --profile long "$@"
