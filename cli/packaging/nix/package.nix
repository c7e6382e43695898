{ lib, stdenv, rustPlatform, installShellFiles }:
let
  root = ../../..;
  inherit (lib.importTOML (root + "/Cargo.toml")) workspace;
in
rustPlatform.buildRustPackage {
  pname = "attic-node";
  inherit (workspace.package) version;
  src = import ./source.nix;
  cargoLock.lockFile = root + "/Cargo.lock";
  nativeBuildInputs = [ installShellFiles ];

  # The tests need root, network namespaces and a Nix store that they may write.
  doCheck = false;

  # nixpkgs turns cargo's stripping off, and by default removes only debugging information.
  stripAllList = [ "bin" ];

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
