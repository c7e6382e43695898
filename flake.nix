{
  description = "Peer-to-peer replicated Nix binary cache";

  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";

  outputs = { nixpkgs, ... }:
    let
      systems = [ "x86_64-linux" "aarch64-linux" "aarch64-darwin" ];
      perSystem = make: nixpkgs.lib.genAttrs systems (system: { default = make nixpkgs.legacyPackages.${system}; });
      rustOf = import ./cli/packaging/nix/rust.nix;
      packages = perSystem (pkgs: pkgs.callPackage ./cli/packaging/nix/package.nix { inherit (rustOf pkgs) rustPlatform; });

      # All machines of a system then run one build, whichever nixpkgs they have.
      lockedPackage = { lib, pkgs, ... }:
        let
          inherit (pkgs.stdenv) buildPlatform hostPlatform;
          isBuiltByFlake = packages ? ${hostPlatform.system} && buildPlatform == hostPlatform;
        in
        {
          # Stronger than the option's default, and weaker than a user's mkDefault.
          services.attic-node.package = lib.mkIf isBuiltByFlake (lib.mkOverride 1400 packages.${hostPlatform.system}.default);
        };
      moduleOf = file: {
        _file = toString ./flake.nix;
        # With a key, a module that is imported twice counts once.
        key = "${toString file}#locked";
        imports = [ file lockedPackage ];
      };
    in
    {
      inherit packages;
      devShells = perSystem (pkgs: pkgs.mkShell {
        packages = with rustOf pkgs; [ cargo clippy rustc rustfmt pkgs.cargo-nextest pkgs.shellcheck ];
      });
      checks = nixpkgs.lib.genAttrs [ "x86_64-linux" "aarch64-linux" ] (system: {
        two-machines = nixpkgs.legacyPackages.${system}.callPackage ./cli/packaging/nix/two-machines.nix { };
      });
      nixosModules.default = moduleOf ./cli/packaging/nix/nixos.nix;
      darwinModules.default = moduleOf ./cli/packaging/nix/darwin.nix;
    };
}
