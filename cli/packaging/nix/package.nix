{ lib, stdenv, rustPlatform, installShellFiles }:
let
  root = ../../..;
  workspace = (lib.importTOML (root + "/Cargo.toml")).workspace.package;
in
rustPlatform.buildRustPackage {
  pname = "attic-node";
  inherit (workspace) version;
  # Without the manual, so that a change to it builds nothing anew.
  src = lib.fileset.toSource {
    inherit root;
    fileset = lib.fileset.unions (map (name: root + "/${name}") [ "Cargo.lock" "Cargo.toml" "cli" "node" "p2p" "store" "testnet" ]);
  };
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
