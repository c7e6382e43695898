name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

env:
  # A check that lacks its tool fails the job.
  ATTIC_NODE_TEST_STRICT: "1"
  # The Nix of Debian unstable changes any day, which must not hold a release back.
  ATTIC_NODE_TEST_NIX_SUITES: ${{ github.ref_type == 'tag' && 'trixie' || 'trixie sid' }}

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The tests install Debian 12's packages, and boot machines in network namespaces.
      image: rust:bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          path: attic-node
      - uses: actions/checkout@v5
        with:
          repository: nix-community/nixpkgs.lib
          ref: de42d44212d207476489bce163375d8306a26d59
          path: nixpkgs-lib
      # The scripts take actionlint, cargo-deny and Garage from conda-forge.
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: |
          cd attic-node
          rustup toolchain install
          testnet/scripts/attic-client.sh /opt/attic
          echo /opt/attic/bin >>"$GITHUB_PATH"
      - run: ATTIC_NODE_TEST_NIXPKGS="$PWD/nixpkgs-lib" attic-node/.ci/run

  long:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          path: attic-node
      - uses: actions/checkout@v5
        with:
          repository: nix-community/nixpkgs.lib
          ref: de42d44212d207476489bce163375d8306a26d59
          path: nixpkgs-lib
      # The scripts take actionlint, cargo-deny and Garage from conda-forge.
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: |
          cd attic-node
          rustup toolchain install
          testnet/scripts/attic-client.sh /opt/attic
          echo /opt/attic/bin >>"$GITHUB_PATH"
      - run: ATTIC_NODE_TEST_NIXPKGS="$PWD/nixpkgs-lib" attic-node/testnet/scripts/long-tests.sh

  deep:
    if: github.ref_type != 'tag'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - name: Check the larger models if the collector or the handover has changed
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          # An unknown base, as after a forced push, counts as a change.
          if git diff --quiet "$BASE" HEAD -- 'p2p/src/collector*' 'p2p/src/handover*' 'p2p/src/journal*' \
            p2p/tests/models testnet/scripts/deep-tests.sh; then
            echo "The collector and the handover are unchanged."
          else
            rustup toolchain install
            testnet/scripts/deep-tests.sh
          fi

  nix:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      # Each release of this action installs one version of Nix: here 2.35.1.
      - uses: cachix/install-nix-action@v31.11.0
      - run: nix build --print-build-logs

  # Jobs of their own, so that `release` does not wait for them.
  nixos:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: cachix/install-nix-action@v31.11.0
      - name: Boot two NixOS machines
        run: nix flake check --print-build-logs

  nix-macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: cachix/install-nix-action@v31.11.0
      - run: nix build --print-build-logs

  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: cachix/install-nix-action@v31.11.0
      - run: rustup toolchain install
      - run: cargo build --release
      - name: Install, fetch a path as a user, and uninstall
        run: |
          cp /etc/nix/nix.conf "$RUNNER_TEMP/nix.conf"
          sudo target/release/attic-node install --push main
          attic-node doctor
          sudo attic-node uninstall --purge --no-confirm
          diff "$RUNNER_TEMP/nix.conf" /etc/nix/nix.conf
      - run: cargo test --no-fail-fast

  release:
    if: github.ref_type == 'tag'
    needs: [test, long, nix]
    # Named, because the packages that this job installs differ between Ubuntu's releases.
    runs-on: ubuntu-26.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - run: sudo apt-get update && sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user qemu-user-binfmt && cli/packaging/dist.sh
      # `demo` starts its own program again, with an empty environment. So the kernel has to call QEMU,
      # which the package arranges, and the libraries for aarch64 have to be where their loader looks.
      - name: Run each program
        run: |
          sudo ln -s /usr/aarch64-linux-gnu/lib/{ld-linux-aarch64,libc,libdl,libm,libpthread,librt,libutil}.so.* /lib
          for program in target/dist/attic-node-*-linux*; do "$program" demo; done
      - run: gh release create "$GITHUB_REF_NAME" --generate-notes target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}

  # A job of its own, so that its failure does not hold the other programs back.
  release-macos:
    needs: release
    runs-on: macos-latest
    timeout-minutes: 90
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: cargo build --locked --profile dist --target aarch64-apple-darwin
      - run: |
          program=attic-node-aarch64-darwin
          cp target/aarch64-apple-darwin/dist/attic-node $program
          ./$program demo
          shasum --algorithm 256 $program > $program.sha256
          gh release upload --clobber "$GITHUB_REF_NAME" $program $program.sha256
        env:
          GH_TOKEN: ${{ github.token }}
