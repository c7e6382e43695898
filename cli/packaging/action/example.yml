name: build
on: push
jobs:
  with-a-ticket:
    runs-on: self-hosted
    steps:
      - uses: actions/checkout@v5
      - uses: ./cli/packaging/action
        with:
          ticket: ${{ secrets.ATTIC_NODE_TICKET }}
      - run: nix-build

  without-a-secret:
    runs-on: self-hosted
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v5
      - uses: ./cli/packaging/action
        with:
          cache: main
          endpoint: https://cache.example.org
      - run: nix-build
