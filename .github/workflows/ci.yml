name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The tests install Debian 12's packages, and boot machines in network namespaces.
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          path: attic-node
      - uses: actions/checkout@v4
        with:
          repository: nix-community/nixpkgs.lib
          path: nixpkgs-lib
      - run: ATTIC_NODE_TEST_NIXPKGS="$PWD/nixpkgs-lib" attic-node/.ci/run

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && cli/packaging/dist.sh
      - run: gh release create "$GITHUB_REF_NAME" --generate-notes target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
