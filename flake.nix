{
  description = "Peer-to-peer replicated Nix binary cache";

  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";

  outputs = { nixpkgs, ... }:
    let
      systems = [ "x86_64-linux" "aarch64-linux" "aarch64-darwin" ];
      perSystem = make: nixpkgs.lib.genAttrs systems (system: { default = make nixpkgs.legacyPackages.${system}; });
    in
    {
      packages = perSystem (pkgs: pkgs.callPackage ./cli/packaging/nix/package.nix { });
      devShells = perSystem (pkgs: pkgs.mkShell {
        packages = with pkgs; [ cargo cargo-nextest clippy rustc rustfmt shellcheck ];
      });
      checks = nixpkgs.lib.genAttrs [ "x86_64-linux" "aarch64-linux" ] (system: {
        two-machines = nixpkgs.legacyPackages.${system}.callPackage ./cli/packaging/nix/two-machines.nix { };
      });
      nixosModules.default = import ./cli/packaging/nix/nixos.nix;
      darwinModules.default = import ./cli/packaging/nix/darwin.nix;
    };
}
