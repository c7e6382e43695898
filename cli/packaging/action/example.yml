name: build
on: push
jobs:
  with-a-ticket:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: cachix/install-nix-action@v31
      # docs/guides/ci.md shows how to make this release.
      - run: |
          gh release download attic-node --pattern attic-node-x86_64-linux --dir "$RUNNER_TEMP"
          sudo install "$RUNNER_TEMP/attic-node-x86_64-linux" /usr/local/bin/attic-node
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: ./cli/packaging/action
        with:
          ticket: ${{ secrets.ATTIC_NODE_TICKET }}
          cache: ci # a team cache, which laptops cannot write
          exclude: "*-disk-image"
          size-max: 2 GiB
      - run: nix build

  without-a-secret:
    runs-on: self-hosted
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v5
      - uses: ./cli/packaging/action
        with:
          cache: ci
          endpoint: https://cache.example.org
      - run: nix build
