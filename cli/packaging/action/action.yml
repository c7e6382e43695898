name: attic-node
description: Has Nix substitute from an attic-node cache, and pushes each derivation as it is built
inputs:
  cache:
    description: Cache to use and push to
    default: main
  pull:
    description: Further caches to fetch from, such as main for a pull request, one a line
  ticket:
    description: A ticket from `attic-node invite --open`; the job then joins the cluster with a node of its own
  endpoint:
    description: URL of a node, in place of a ticket
  token:
    description: Token for the endpoint; without one, the job's identity is used, which needs the permission id-token
  audience:
    description: Audience of the identity token; the endpoint by default
  exclude:
    description: Names of paths not to push, one a line and without the hash; * stands for any characters
  size-max:
    description: Paths larger than this, such as 2 GiB, are not pushed
  logs:
    description: With true, build logs are pushed too, with any secret that a build has printed
    default: "false"
  paths:
    description: Results to push after the job even if it has not built them, such as ./result, one a line
  allow-read-only:
    description: With true, a job that lacks its secret builds without pushing; jobs for forks and Dependabot always may
    default: "false"
  program:
    description: The attic-node program
    default: attic-node
runs:
  using: node24
  main: index.cjs
  post: index.cjs
  post-if: always()
