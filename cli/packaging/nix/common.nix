# The options of the NixOS and nix-darwin modules, and the settings that both make.
{ config, lib, options, pkgs, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.attic-node;
  toml = pkgs.formats.toml { };
  address = lib.replaceStrings [ "//0.0.0.0:" "//[::]:" ] [ "//127.0.0.1:" "//[::1]:" ] "http://${cfg.settings.http.listen}";
  isPublicKey = key: builtins.match "[^:#[:space:]]+:[A-Za-z0-9+/]{43}=" key != null;
  followed = "/var/lib/attic-node-follow/nix.conf";
  tablesOf = name: if lib.isList (cfg.settings.${name} or [ ]) then cfg.settings.${name} or [ ] else [ ];
  valuesIn = name: keys: lib.concatMap (table: map (key: table.${key} or "") keys) (tablesOf name);
  secrets = [ (cfg.settings.http.tls-key or "") (cfg.settings.s3.secret-access-key-file or "") (cfg.settings.mesh.ticket-file or "") ]
    ++ lib.toList (cfg.settings.auth.token-keys or [ ])
    ++ valuesIn "cache" [ "key-file" ]
    ++ valuesIn "upstream" [ "netrc-file" "token-file" "secret-access-key-file" ];
  hasPassword = url: builtins.match "([a-z0-9]+://)?[^/]*:[^/]*@.*" url != null;
  unchecked = toml.generate "attic-node.toml" cfg.settings;
  checked = pkgs.runCommand "attic-node.toml" { inherit unchecked; } ''
    ${cfg.package}/bin/attic-node --config $unchecked config check
    cp $unchecked $out
  '';
  pushes = cfg.push != null;
  # The program knows its own hook by the comment.
  pushHook = pkgs.writeScript "attic-node-push-hook" (if pushes then ''
    #!/bin/sh
    # Written by `attic-node queue hook`.
    ${cfg.package}/bin/attic-node hook --queue ${lib.escapeShellArg queue}
    exit 0
  '' else ''
    #!/bin/sh
    # services.attic-node.push is off, but the Nix daemon may call this hook until it restarts.
  '');
  queue = "${cfg.settings.data-dir}/queue";
  substituters = map (cache: "${address}/${cache}") (lib.attrNames cfg.caches);
  # Pushing and sharing both go through the daemon.
  usesDaemon = pushes || cfg.settings.nix-store.share or false;
  isOverridden = name: lib.any (line: builtins.match "[[:space:]]*${name}[[:space:]]*=.*" line != null) (lib.splitString "\n" (config.nix.extraOptions or ""));
  usesCaches = cfg.caches != { } || cfg.follows;
  cacheName = types.strMatching "[A-Za-z0-9][A-Za-z0-9_+-]*";
  flags = flag: lib.concatMapStrings (name: " '--${flag}=${name}'");
  filterFlags = flags "exclude" cfg.pushExclude
    + flags "size-max" (lib.optional (cfg.pushSizeMax != null) (lib.replaceStrings [ " " ] [ "" ] (toString cfg.pushSizeMax)))
    + lib.optionalString isPackagesOnlyChosen " --packages-only${lib.optionalString (!cfg.packagesOnly) "=false"}"
    + lib.optionalString cfg.logs " --logs";
  # The program has the same default. Until somebody has chosen, `attic-node status` says that builds are left out.
  isPackagesOnlyChosen = options.services.attic-node.packagesOnly.highestPrio < (lib.mkOptionDefault null).priority;
  # The plain cases. `attic-node doctor` knows more.
  looksLikeRegex = pattern: builtins.match "-.*|.*[.][+].*|([^*]*[-_])?[.][*].*|[^*.]*[A-Za-z][.][*]" pattern != null;
  # The program's own rule. It leaves nothing that a shell or systemd would expand in quotes.
  canMatchAName = pattern: builtins.match "[A-Za-z0-9+._?=*-]{1,211}" pattern != null
    && builtins.match "[0-9a-df-np-sv-z]{32}([*-].*)?|[.][.]?(-.*)?" pattern == null;

  # With Determinate Nix, nix-darwin must have `nix.enable = false`, and then writes no nix.conf.
  managesNix = config.nix.enable or true;
  hasDeterminateModule = config.determinateNix.enable or false;
  etcText = name: toString (config.environment.etc.${name}.text or "");
  # For a nix.conf that the system does not write. No line names a store path, which a collection could delete.
  lines = lib.optionalString (cfg.caches != { }) ''
    extra-substituters = ${toString substituters}
    extra-trusted-public-keys = ${toString (lib.attrValues cfg.caches)}
  '' + lib.optionalString cfg.follows "!include ${followed}\n"
    + lib.optionalString usesCaches "narinfo-cache-negative-ttl = 60\n"
    + lib.optionalString pushes "post-build-hook = /etc/attic-node/attic-node-push-hook\n"
    + lib.optionalString usesDaemon "extra-allowed-users = ${cfg.account}\n";
  include = "!include /etc/attic-node/nix.conf";
  isIncluded = lib.any (name: lib.elem include (lib.splitString "\n" (etcText name))) [ "nix/nix.conf" "nix/nix.custom.conf" ];
  determinateNetrc = "/etc/determinate/attic-node.netrc";
  lacksNetrcSource = config.environment.etc ? "determinate/config.json" && !lib.hasInfix determinateNetrc (etcText "determinate/config.json");

  buildOnceObstacle =
    if !managesNix then "nix.enable is false, so the module can neither tell which Nix runs nor give its daemon a build hook"
    else if lib.hasPrefix "lix" (nix.pname or nix.name or "") then "nix.package is Lix, whose build hooks have another protocol"
    else null;
  nix = config.nix.package;
  nixHook = if lib.versionAtLeast nix.version "2.10" then "${nix}/bin/nix __build-remote" else "${nix}/libexec/nix/build-remote";
in
{
  options.services.attic-node = {
    enable = lib.mkEnableOption "attic-node, a peer-to-peer Nix binary cache";

    package = mkOption {
      type = types.package;
      default = pkgs.callPackage ./package.nix { inherit (import ./rust.nix pkgs) rustPlatform; };
      defaultText = lib.literalMD "the flake's locked package; built with `pkgs` without flakes, on other systems, and when cross-compiling";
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
      description = "Caches that Nix substitutes from, with whatever keys the node has for them. `main` stands for all team caches too. `*` stands for all public caches of the cluster, also later ones, except those of tenants.";
    };

    privateCaches = mkOption {
      type = types.listOf cacheName;
      default = [ ];
      example = [ "team" ];
      description = "Like followCaches, for private caches. Nix gets a token for them, so every user of this machine can read them.";
    };

    shareBuilds = lib.mkEnableOption "offering the Nix store, with the packages that are built on this machine, to the members";

    buildOnce = lib.mkEnableOption "waiting for a member that is building the same derivation, instead of building it too";

    push = mkOption {
      type = types.nullOr cacheName;
      default = null;
      example = "main";
      description = "The cache to which the packages that Nix builds on this machine are pushed, whoever builds them. See packagesOnly.";
    };

    packagesOnly = mkOption {
      type = types.bool;
      default = true;
      example = false;
      description = "Whether `push` and `shareBuilds` publish only builds from a `src`, and whatever those refer to. Turn it off only on a dedicated builder: the cache's readers can then read home and system configurations.";
    };

    logs = lib.mkEnableOption "sending build logs, with any secret in them, along with the builds that `push` sends";

    pushExclude = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "*-disk-image" ];
      description = "Names of paths that `push` leaves out, with those that refer to them. A shared store does not offer them either. A name has no hash, and `*` stands for any characters.";
    };

    pushSizeMax = mkOption {
      type = types.nullOr (types.either types.ints.positive (types.strMatching "[1-9][0-9]*( ?B)?|([1-9][0-9]*([.][0-9]+)?|0[.]0?[1-9][0-9]*) ?([KMGT]i?B|kB)"));
      default = null;
      example = "2 GiB";
      description = "`push` leaves out the paths whose NAR is larger, with those that refer to them.";
    };

    copies = mkOption {
      type = types.nullOr (types.enum [ "all" "some" "own" ]);
      default = null;
      example = "all";
      description = "Which pushed paths this member keeps: all that it may read, some for others, or only its own. Sets mesh.copies, which is `some` by default.";
    };

    account = mkOption {
      type = types.str;
      internal = true;
      default = "attic-node";
    };

    pushCommand = mkOption {
      type = types.str;
      internal = true;
      default = "${cfg.package}/bin/attic-node queue run ${cfg.push}${filterFlags} --config /etc/attic-node/config.toml --queue ${lib.escapeShellArg queue}";
    };

    buildsOnce = mkOption {
      type = types.bool;
      internal = true;
      default = cfg.buildOnce && buildOnceObstacle == null;
    };

    buildHook = mkOption {
      type = types.str;
      internal = true;
      default = toString (pkgs.writeScript "attic-node-build-hook"
        (lib.replaceStrings [ "@PROGRAM@" "@NIX_HOOK@" ] [ "${cfg.package}/bin/attic-node" nixHook ] (builtins.readFile ../build-hook.sh)));
    };

    follows = mkOption {
      type = types.bool;
      internal = true;
      default = cfg.followCaches != [ ] || cfg.privateCaches != [ ];
    };

    followCommand = mkOption {
      type = types.str;
      internal = true;
      default = "${cfg.package}/bin/attic-node follow --file ${followed}${flags "cache" cfg.followCaches}${flags "private" cfg.privateCaches}";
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
        assertion = !lib.any hasPassword (valuesIn "upstream" [ "url" ]);
        message = "services.attic-node.settings puts the password of an upstream into the Nix store: use its netrc-file.";
      }
      {
        assertion = lib.all (name: lib.isList (cfg.settings.${name} or [ ])) [ "cache" "upstream" "oidc" ];
        message = ''services.attic-node.settings.cache, upstream and oidc are lists, as in settings.cache = [ { name = "team"; } ].'';
      }
      {
        assertion = lib.all canMatchAName cfg.pushExclude;
        message = "services.attic-node.pushExclude has an item that can match no path: each is one name without /nix/store/ and hash, of letters, digits, +-._?= and *.";
      }
    ];

    warnings = lib.optional (!managesNix && lines != "" && !isIncluded) ''
      services.attic-node: nix.enable is false, so Nix uses the node only if its settings have the line below.
      Add it once: to /etc/nix/nix.custom.conf if /etc/nix/nix.conf includes that file, and otherwise to /etc/nix/nix.conf.
      Remove other lines for attic-node there, and restart the Nix daemon.
      ${include}
    '' ++ lib.optional (cfg.buildOnce && !cfg.buildsOnce)
      "services.attic-node.buildOnce is left out: ${buildOnceObstacle}. Unset it on this machine to end this warning."
    ++ lib.optional (pushes && hasDeterminateModule && config.determinateNix.customSettings.post-build-hook or null != null)
      "services.attic-node.push replaces determinateNix.customSettings.post-build-hook, since Nix runs only one such hook: remove one of the two."
    ++ lib.optional (cfg.privateCaches != [ ] && lacksNetrcSource)
      "services.attic-node.privateCaches cannot give Nix its token, since /etc/determinate/config.json is generated: when ${determinateNetrc} exists, add it to authentication.additionalNetrcSources."
    ++ map (pattern: "services.attic-node has the pattern '${pattern}', which looks like a regular expression: only * is special, and stands for any characters.")
      (lib.filter looksLikeRegex (lib.toList (cfg.settings.nix-store.exclude or [ ])))
    ++ lib.optional (hasPassword (cfg.settings.pull-through.proxy or ""))
      "services.attic-node.settings puts the password of the proxy into the Nix store: set https_proxy in an environment file of the service."
    ++ map (name: "services.attic-node.push may push nothing, since nix.extraOptions overrides ${name}: remove that line, or move it to nix.settings.")
      (lib.optionals (pushes && managesNix) (lib.filter isOverridden [ "allowed-users" "post-build-hook" ]))
    ++ lib.optional (cfg.privateCaches != [ ] && config.nix.settings or { } ? netrc-file)
      "services.attic-node.privateCaches adds a token to nix.settings.netrc-file. If a tool makes that file anew, have it restart attic-node-follow.";

    services.attic-node.settings = lib.mkMerge [
      {
        data-dir = lib.mkDefault "/var/lib/attic-node";
        http.listen = lib.mkDefault "127.0.0.1:7745";
      }
      (lib.mkIf (cfg.copies != null) { mesh.copies = cfg.copies; })
      (lib.mkIf (cfg.pushExclude != [ ]) { nix-store.exclude = cfg.pushExclude; })
      (lib.mkIf cfg.shareBuilds { nix-store = { share = true; share-local-builds = true; }; })
    ];

    environment.systemPackages = [ cfg.package ];
    environment.etc = lib.mkMerge [
      { "attic-node/config.toml".source = if pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform then checked else unchecked; }
      (lib.mkIf isPackagesOnlyChosen { "attic-node/packages-only".text = "${lib.boolToString cfg.packagesOnly}\n"; })
      (lib.mkIf (!managesNix) {
        "attic-node/nix.conf".text = lines;
        # Also without `push`: a running daemon keeps its settings, and fails every build if its hook is missing.
        "attic-node/attic-node-push-hook".source = pushHook;
      })
      # Determinate's module generates this file, and its own option cannot express `!include`.
      (lib.mkIf (!managesNix && hasDeterminateModule) { "nix/nix.custom.conf".text = lib.mkAfter "${include}\n"; })
    ];

    # The same settings as `attic-node install` makes; docs/guides/install.md gives the reasons.
    nix.settings = lib.mkMerge [
      (lib.mkIf (cfg.caches != { }) {
        extra-substituters = substituters;
        extra-trusted-public-keys = lib.attrValues cfg.caches;
      })
      (lib.mkIf usesCaches { narinfo-cache-negative-ttl = lib.mkDefault 60; })
      (lib.mkIf pushes { post-build-hook = toString pushHook; })
      (lib.mkIf usesDaemon { extra-allowed-users = [ cfg.account ]; })
      (lib.mkIf cfg.buildsOnce {
        build-hook = cfg.buildHook;
        build-poll-interval = lib.mkDefault 1;
      })
    ];
    nix.extraOptions = lib.mkIf cfg.follows "!include ${followed}\n";
  };
}
