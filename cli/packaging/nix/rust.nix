# Returns the Rust tools of `pkgs` that satisfy `rust-version` in Cargo.toml: the default ones if they do.
# For some weeks after a release of Rust, nixpkgs has it only under a name like `rustPackages_1_100`.
pkgs:
let
  wanted = (fromTOML (builtins.readFile ../../../Cargo.toml)).workspace.package.rust-version;
  isNewEnough = version: builtins.compareVersions version wanted >= 0;

  # Judged by the name, since the names of removed compilers remain as aliases that throw.
  namesNewEnough = name:
    let version = builtins.match "rustPackages_([0-9]+)_([0-9]+)" name;
    in version != null && isNewEnough (builtins.concatStringsSep "." version);
  newer = builtins.filter namesNewEnough (builtins.attrNames pkgs);

  default = pkgs.rustPackages.rustc.version;
in
if isNewEnough default then pkgs.rustPackages
else if newer != [ ] then pkgs.${builtins.head newer}
else throw "attic-node needs Rust ${wanted}, but this nixpkgs has ${default}: update nixpkgs, or use the one in attic-node's flake.lock."
