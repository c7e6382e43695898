{ lib, stdenv, rustPlatform, installShellFiles }:
let
  root = ../../..;
  inherit (lib.importTOML (root + "/Cargo.toml")) workspace;

  testNames = [ "conformance.rs" "fixture.rs" "fixtures.rs" "fuzz.rs" "testing.rs" "tests" "tests.rs" ];
  entriesOf = dir: builtins.readDir (root + "/${dir}");
  filesIn = dir: lib.concatLists (lib.mapAttrsToList
    (name: type: if type == "directory" then filesIn "${dir}/${name}" else [ "${dir}/${name}" ])
    (removeAttrs (entriesOf dir) testNames));
  # The program embeds these files.
  templates = [ "build-hook.sh" "config.toml" "nix.conf" ] ++ lib.filter (lib.hasPrefix "attic-node") (lib.attrNames (entriesOf "cli/packaging"));
  sources = map (file: "${toString root}/${file}") ([ "Cargo.lock" "Cargo.toml" ]
    # Cargo checks its lock against all members, also those that it does not build.
    ++ map (member: "${member}/Cargo.toml") workspace.members
    ++ map (name: "cli/packaging/${name}") templates
    ++ lib.concatMap filesIn [ "cli/packaging/monitoring" "cli/src" "node/src" "p2p/src" "store/src" ]);
in
rustPlatform.buildRustPackage {
  pname = "attic-node";
  inherit (workspace.package) version;
  # Without tests, manual and modules, so that a change to them builds nothing anew.
  src = lib.cleanSourceWith {
    name = "source";
    src = root;
    filter = path: type: if type == "directory" then lib.any (lib.hasPrefix "${path}/") sources else lib.elem path sources;
  };
  # Cargo refuses a member whose targets it cannot find.
  postPatch = ''
    mkdir -p testnet/src/bin/testnet testnet/sim/src
    touch testnet/src/bin/testnet/main.rs testnet/sim/src/lib.rs
  '';
  cargoLock.lockFile = root + "/Cargo.lock";
  nativeBuildInputs = [ installShellFiles ];

  # The tests need root, network namespaces and a Nix store that they may write.
  doCheck = false;

  postInstall = ''
    install -D -m 644 -t $out/share/attic-node cli/packaging/monitoring/*
  '' + lib.optionalString (stdenv.buildPlatform.canExecute stdenv.hostPlatform) ''
    $out/bin/attic-node man $out/share/man/man1
    for shell in bash fish zsh; do
      installShellCompletion --cmd attic-node --$shell <($out/bin/attic-node completions $shell)
    done
  '';

  meta = {
    description = "Peer-to-peer replicated Nix binary cache";
    license = lib.licenses.asl20;
    mainProgram = "attic-node";
    platforms = lib.platforms.linux ++ lib.platforms.darwin;
  };
}
