# The options of the NixOS and nix-darwin modules, and the settings that both make.
{ config, lib, pkgs, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.attic-node;
  toml = pkgs.formats.toml { };
  address = lib.replaceStrings [ "//0.0.0.0:" "//[::]:" ] [ "//127.0.0.1:" "//[::1]:" ] "http://${cfg.settings.http.listen}";
  isPublicKey = key: builtins.match "[^:#[:space:]]+:[A-Za-z0-9+/]{43}=" key != null;
  followed = "/var/lib/attic-node-follow/nix.conf";
  filesIn = tables: keys: lib.concatMap (table: map (key: table.${key} or "") keys) tables;
  secrets = [ (cfg.settings.http.tls-key or "") (cfg.settings.s3.secret-access-key-file or "") (cfg.settings.mesh.ticket-file or "") ]
    ++ filesIn (cfg.settings.cache or [ ]) [ "key-file" ]
    ++ filesIn (cfg.settings.upstream or [ ]) [ "netrc-file" "token-file" "secret-access-key-file" ];
  lines = lib.concatMapStrings (cache: "extra-substituters = ${address}/${cache}\nextra-trusted-public-keys = ${cfg.caches.${cache}}\n") (lib.attrNames cfg.caches)
    + lib.optionalString (cfg.followCaches != [ ]) "!include ${followed}\n";
  nix = config.nix.package;
  nixHook = if lib.versionAtLeast nix.version "2.10" then "${nix}/bin/nix __build-remote" else "${nix}/libexec/nix/build-remote";
in
{
  options.services.attic-node = {
    enable = lib.mkEnableOption "attic-node, a peer-to-peer Nix binary cache";

    package = mkOption {
      type = types.package;
      default = pkgs.callPackage ./package.nix { };
      defaultText = lib.literalMD "the package of this flake";
      description = "The program to run.";
    };

    settings = mkOption {
      inherit (toml) type;
      default = { };
      example = { store.size-cap = "50 GiB"; nix-store.share = true; };
      description = "The configuration file. `attic-node config show --defaults` lists its keys.";
    };

    caches = mkOption {
      type = types.attrsOf types.str;
      default = { };
      description = "Caches that Nix substitutes from, each with the key that `attic-node use CACHE --print` shows. That key stays trusted after a rotation.";
    };

    followCaches = mkOption {
      type = types.listOf (types.strMatching "[A-Za-z0-9_+*-]+");
      default = [ ];
      example = [ "main" ];
      description = "Caches that Nix substitutes from, with whatever keys the node has for them. `*` stands for all public caches of the cluster, also later ones.";
    };

    buildOnce = lib.mkEnableOption "waiting for a member that is building the same derivation, instead of building it too";

    buildHook = mkOption {
      type = types.str;
      internal = true;
      default = toString (pkgs.writeScript "attic-node-build-hook"
        (lib.replaceStrings [ "@PROGRAM@" "@NIX_HOOK@" ] [ "${cfg.package}/bin/attic-node" nixHook ] (builtins.readFile ../build-hook.sh)));
    };

    followCommand = mkOption {
      type = types.str;
      internal = true;
      default = "${cfg.package}/bin/attic-node follow --file ${followed}${lib.concatMapStrings (name: " '--cache=${name}'") cfg.followCaches}";
    };
  };

  config = lib.mkIf cfg.enable {
    assertions = [
      {
        assertion = lib.all isPublicKey (lib.attrValues cfg.caches);
        message = "services.attic-node.caches takes public keys, as `attic-node use CACHE --print` shows them.";
      }
      {
        assertion = !lib.any (file: builtins.isPath file || lib.hasPrefix builtins.storeDir file) secrets;
        message = "services.attic-node.settings puts a secret into the Nix store: name its file in quotes.";
      }
      {
        assertion = cfg.buildOnce -> (config.nix.enable or true) && nix.pname or "nix" != "lix";
        message = "services.attic-node.buildOnce needs nix.enable, and does not work with Lix, whose build hooks have another protocol.";
      }
    ];

    # With Determinate Nix, nix-darwin must have `nix.enable = false`, and then writes no nix.conf.
    warnings = lib.optional (!(config.nix.enable or true) && lines != "") ''
      services.attic-node: nix.enable is false, so Nix does not use the cache yet. Add to /etc/nix/nix.custom.conf, and restart the Nix daemon:
      ${lines}narinfo-cache-negative-ttl = 60
    '';

    services.attic-node.settings = {
      data-dir = lib.mkDefault "/var/lib/attic-node";
      http.listen = lib.mkDefault "127.0.0.1:7745";
    };

    environment.systemPackages = [ cfg.package ];
    environment.etc."attic-node/config.toml".source = toml.generate "attic-node.toml" cfg.settings;

    # The same settings as `attic-node install` makes; docs/install.md gives the reasons.
    nix.settings = lib.mkMerge [
      (lib.mkIf (cfg.caches != { } || cfg.followCaches != [ ]) {
        extra-substituters = map (cache: "${address}/${cache}") (lib.attrNames cfg.caches);
        extra-trusted-public-keys = lib.attrValues cfg.caches;
        narinfo-cache-negative-ttl = lib.mkDefault 60;
      })
      (lib.mkIf cfg.buildOnce {
        build-hook = cfg.buildHook;
        build-poll-interval = lib.mkDefault 1;
      })
    ];
    nix.extraOptions = lib.mkIf (cfg.followCaches != [ ]) "!include ${followed}\n";
  };
}
