# Checks that the flake's package and shell take a compiler that satisfies `rust-version`. It needs no network, as a
# stand-in has the compilers of the locked nixpkgs.
#
#   nix-instantiate --store dummy:// --eval --expr 'import testnet/scripts/nix-compiler.nix { }'
{ source ? ../.. }:
let
  # From `pkgs/top-level/all-packages.nix`. Write them down again after `nix flake update`.
  locked = {
    rev = "11059ad89cac3bcc4be50a035eeceb52e0545eec";
    compilers = { rustPackages = "1.99"; rustPackages_1_100 = "1.100"; };
  };

  lib.importTOML = file: fromTOML (builtins.readFile file);
  lib.genAttrs = names: make: builtins.listToAttrs (map (name: { inherit name; value = make name; }) names);

  toolsOf = version: lib.genAttrs [ "cargo" "clippy" "rustc" "rustfmt" ] (_: { inherit version; }) // {
    rustPlatform.buildRustPackage = _: { inherit version; };
  };
  versionsWith = compilers:
    let
      pkgs = toolsOf compilers.rustPackages // builtins.mapAttrs (_: toolsOf) compilers // {
        inherit lib;
        callPackage = file: overrides: import file (builtins.intersectAttrs (builtins.functionArgs (import file)) pkgs // overrides);
        mkShell = shell: shell;
      } // lib.genAttrs [ "cargo-nextest" "installShellFiles" "shellcheck" "stdenv" ] (_: { });
      flake = (import (source + "/flake.nix")).outputs { nixpkgs = { inherit lib; legacyPackages.x86_64-linux = pkgs; }; };
    in
    builtins.catAttrs "version" ([ flake.packages.x86_64-linux.default ] ++ flake.devShells.x86_64-linux.default.packages);

  wanted = (lib.importTOML (source + "/Cargo.toml")).workspace.package.rust-version;
  tooOld = builtins.filter (version: builtins.compareVersions version wanted < 0) (versionsWith locked.compilers);
  lockedRev = (builtins.fromJSON (builtins.readFile (source + "/flake.lock"))).nodes.nixpkgs.locked.rev;
  evaluatesWith = compilers: (builtins.tryEval (builtins.deepSeq (versionsWith compilers) null)).success;
in
if lockedRev != locked.rev then throw "flake.lock has changed: write the compilers of its nixpkgs into nix-compiler.nix"
else if tooOld != [ ] then throw "the flake takes Rust ${builtins.head tooOld}, but Cargo.toml demands ${wanted}"
else if !evaluatesWith { rustPackages = wanted; } then throw "the flake refuses a nixpkgs whose default compiler is new enough"
else if evaluatesWith { rustPackages = "1.0"; rustPackages_1_1 = "1.1"; } then throw "the flake accepts a nixpkgs whose compilers are too old"
else "nix-compiler: holds"
