#!/usr/bin/env bash
# Installs test dependencies, builds the tests, and runs all but the long ones (long-tests.sh).
#
#   testnet/scripts/test.sh [arguments for cargo nextest run]
#
# Run as root, or as a user who may use sudo: then the end-to-end tests (real Nix writing to
# /nix/store, a small tmpfs) run as root, and nothing else does. Tests that lack root or another
# tool are skipped, and the last line names what is missing. With ATTIC_NODE_TEST_STRICT set, that
# fails the run. with-nix.sh chooses the Nix.
set -euo pipefail
cd "$(dirname "$0")/../.."

# nextest runs the union of its filtersets, so those of the caller become part of ours.
wanted='' args=() profile=${NEXTEST_PROFILE:-default} scope=everyday only_compile=false
while [ $# -gt 0 ]; do
  case $1 in
    -E | --filterset) wanted+="($2) or " && shift ;;
    --filterset=*) wanted+="(${1#*=}) or " ;;
    -P | --profile) profile=$2 && shift ;;
    -P*) profile=${1#-P} ;;
    --profile=*) profile=${1#*=} ;;
    --no-run) only_compile=true ;;
    --ignore-default-filter) scope=long && args+=("$1") ;;
    *) args+=("$1") ;;
  esac
  shift
done
[ "$profile" = default ] || scope=long

times=''
# Prints the time since the previous phase, and keeps it for the summary.
end_phase() {
  echo "test.sh: $1 took $SECONDS s" >&2
  times+="${times:+, }$1 $SECONDS s"
  SECONDS=0
}

with_nix=()
if [ "$(id -u)" = 0 ] || sudo true; then
  testnet/scripts/prepare.sh "$scope"
  if [ "$scope" = long ]; then
    testnet/scripts/newer-nix.sh
  elif [ -z "${ATTIC_NODE_TEST_NIX:-}" ]; then
    testnet/scripts/newer-nix.sh --newest
  fi
  with_nix=(testnet/scripts/with-nix.sh)
  # A server that cannot be installed is named at the end.
  testnet/scripts/garage.sh --no-build || true
fi
# nextest runs the tests of all crates side by side, each in a process of its own.
testnet/scripts/nextest.sh
end_phase preparing

# A smaller part of the workspace has other features, and every dependency would be compiled again.
# The simulator adds none: import-rule.sh checks that.
crates=(--workspace --no-default-features --lib --test '*')
[ "$scope" = long ] || crates+=(--exclude testnet-sim)
export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/testnet/scripts/rustc-for-tests.sh}
# `nextest run --no-run` refuses the options that concern a run, such as --no-fail-fast.
cargo test "${crates[@]}" --no-run
end_phase compiling
[ "$only_compile" = false ] || exit 0

# Most tests wait for the processes that they start: with one test per processor the machine is idle.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))}

# Without a terminal there is no progress bar, so each test gets a line, and failures come again at the end.
if [ ! -t 2 ]; then
  export NEXTEST_STATUS_LEVEL=${NEXTEST_STATUS_LEVEL:-pass}
  export NEXTEST_FAILURE_OUTPUT=${NEXTEST_FAILURE_OUTPUT:-immediate-final}
fi

# A test without an access key must not ask the cloud that it runs in for one.
export AWS_EC2_METADATA_DISABLED=true

# Every run tries the same cases. Another seed searches further.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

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

# sudo has another PATH.
if attic=$(command -v "${ATTIC_NODE_TEST_ATTIC:-attic}"); then
  export ATTIC_NODE_TEST_ATTIC=$attic
fi

filter="(${wanted:-all() or }none())" left_out=''
missing=$(testnet/scripts/missing-tools.sh "$scope")
while IFS=$'\t' read -r tests tool && [ -n "$tool" ]; do
  filter+=" - ($tests)"
  left_out+="${left_out:+; }$tool"
done <<<"$missing"

status=0
testnet/scripts/with-temp-dir.sh "${with_nix[@]}" cargo nextest run "${crates[@]}" --profile "$profile" \
  --filterset "$filter" --run-ignored all "${args[@]}" || status=$?
echo "Times: $times, testing $SECONDS s."
if [ -n "$left_out" ]; then
  echo "SKIPPED: the tests that need $left_out"
  [ -z "${ATTIC_NODE_TEST_STRICT:-}" ] || status=1
else
  echo "No test was skipped for lack of a tool."
fi
exit "$status"
