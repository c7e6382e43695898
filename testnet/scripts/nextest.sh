#!/usr/bin/env bash
# Installs nextest, unless it is there. The newest one may need a newer Rust than ours.
set -euo pipefail
cargo nextest --version >/dev/null 2>&1 || cargo install --locked --debug cargo-nextest --version 0.9.143
