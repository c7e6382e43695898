# The package's source: the repository without the manual, and without what tools leave in a clone.
# It uses only builtins, so that testnet/scripts/nix-source.sh needs no nixpkgs.
let
  isSource = path: type:
    let
      name = baseNameOf path;
      isNamed = pattern: builtins.match pattern name != null;
      # Behind a symbolic link, `path` does not begin with the root's path. So its neighbours tell where it is.
      isBeside = file: builtins.pathExists "${dirOf path}/${file}";

      isManual = isNamed "docs|README[.]md|CHANGELOG[.]md|CONTRIBUTING[.]md" && isBeside "flake.nix";
      isHidden = isNamed "[.].*" && name != ".cargo" && isBeside "flake.nix";
      isBuilt = (name == "target" && isBeside "Cargo.toml") || (type == "symlink" && isNamed "result(-.*)?");
      isLitter = isNamed ".*~|[.]?#.*|[.].*[.]sw[a-p]|[.]DS_Store|[.]direnv";
    in
    # Nix cannot store a socket or a pipe.
    type != "unknown" && !(isManual || isHidden || isBuilt || isLitter);
in
builtins.path {
  name = "source";
  path = ../../..;
  filter = isSource;
}
