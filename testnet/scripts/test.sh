#!/usr/bin/env bash
# Installs test dependencies, builds the tests, and runs all but the long scenarios (long-tests.sh).
#
#   testnet/scripts/test.sh [arguments for cargo nextest run]
#
# Run as root, or as a user who may use sudo: then the end-to-end tests (real Nix writing to
# /nix/store, a small tmpfs) run as root, and nothing else does.
set -euo pipefail
cd "$(dirname "$0")/../.."

testnet/scripts/prepare.sh
# Tests print a notice if their client or server could not be installed.
testnet/scripts/newer-nix.sh
testnet/scripts/garage.sh --no-build || echo "an S3 server is missing: tests that need it are skipped"
# nextest runs the tests of all crates side by side, each in a process of its own.
cargo nextest --version >/dev/null 2>&1 || cargo install --locked --debug cargo-nextest

# Most tests wait for the processes that they start: with one test per processor the machine is idle.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))}

# A test without an access key must not ask the cloud that it runs in for one.
export AWS_EC2_METADATA_DISABLED=true

# With this set, the program takes root for that user, and refuses to use root's own files.
unset SUDO_USER

# In memory, no test waits for the fsync of another. Large runs need the disk.
shm_fits() {
  findmnt --noheadings --raw --bytes --output AVAIL,OPTIONS /dev/shm |
    awk '{ fits = $1 > 6e9 && $2 !~ /noexec/ } END { exit !fits }'
}
if [ -z "${TMPDIR:-}${ATTIC_NODE_TEST_LARGE:-}" ] && shm_fits; then
  export TMPDIR=/dev/shm
fi

if [ "$(id -u)" != 0 ]; then
  host=$(rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
  export "CARGO_TARGET_${host}_RUNNER=$PWD/testnet/scripts/as-root.sh"
fi

# Always the whole workspace: a part has other features, and every dependency would be compiled again.
exec testnet/scripts/with-temp-dir.sh cargo nextest run --workspace "$@"
