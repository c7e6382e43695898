# Evaluates the flake with the library of nixpkgs alone, and returns the tests that fail.
{ lib }:
let
  pkgs = {
    inherit lib;
    callPackage = lib.callPackageWith pkgs;
    formats.toml = _: { type = lib.types.anything; generate = name: value: { outPath = "/${name}"; inherit value; }; };
    rustPlatform.buildRustPackage = package: package // { type = "derivation"; outPath = "/usr"; };
    stdenv = lib.genAttrs [ "buildPlatform" "hostPlatform" ] (_: platform);
    installShellFiles = null;
    runCommand = _: { unchecked }: script: unchecked // { inherit script; };
    writeScript = name: text: "/${builtins.hashString "md5" text}-${name}";
  };
  platform = { system = "aarch64-darwin"; canExecute = _: true; };
  flake = (import ../../../flake.nix).outputs {
    self = flake;
    nixpkgs = { inherit lib; legacyPackages.aarch64-darwin = pkgs; };
  };

  # `sections` stands in for the options that the system declares.
  evaluate = module: sections: options: (lib.evalModules {
    specialArgs = { inherit pkgs; };
    modules = [
      module
      { services.attic-node = { enable = true; } // options; }
      { options = lib.genAttrs [ "assertions" "warnings" ] (_: lib.mkOption { type = lib.types.listOf lib.types.raw; }); }
      { options = lib.genAttrs ([ "environment" "nix" ] ++ sections) (_: lib.mkOption { type = lib.types.attrsOf lib.types.anything; default = { }; }); }
    ];
  }).config;
  nixos = evaluate flake.nixosModules.default [ "networking" "systemd" "users" ];
  darwin = evaluate flake.darwinModules.default [ "launchd" "system" ];

  buildsOnceWith = nix: evaluate { imports = [ flake.nixosModules.default ]; nix.package = nix // { outPath = "/n"; }; }
    [ "networking" "systemd" "users" ] { buildOnce = true; };

  is = expr: expected: { inherit expr expected; };
  refusals = config: lib.count (check: !check.assertion) config.assertions;
  key = "main-1:${lib.fixedWidthString 43 "A" ""}=";
  settingsOf = file: lib.pipe (builtins.readFile file) [
    (lib.splitString "\n")
    (map (builtins.match "([A-Za-z-]+) ?= ?(.*)"))
    (lib.remove null)
    (map (pair: lib.nameValuePair (lib.head pair) (lib.last pair)))
    lib.listToAttrs
  ];
  texts = lib.mapAttrs (_: value: if lib.isBool value then lib.boolToString value else toString value);
  unit = (nixos { }).systemd.services.attic-node;
  follower = (nixos { followCaches = [ "main" ]; }).systemd.services.attic-node-follow;
  pusher = (nixos { push = "main"; }).systemd.services.attic-node-push;
  followed = "/var/lib/attic-node-follow/nix.conf";
in
lib.runTests {
  testUnitEqualsDebians = is
    (texts (unit.serviceConfig // {
      Description = unit.description;
      After = unit.after;
      WantedBy = unit.wantedBy;
      StartLimitIntervalSec = unit.startLimitIntervalSec;
    }))
    (removeAttrs (settingsOf ../attic-node.service) [ "Wants" ]);
  testFollowerEqualsDebians = is
    (texts (follower.serviceConfig // { Description = follower.description; After = follower.after; PartOf = follower.partOf; StartLimitIntervalSec = follower.startLimitIntervalSec; }))
    (settingsOf ../attic-node-follow.service // { ExecStart = "/usr/bin/attic-node follow --file ${followed} '--cache=main'"; });
  testPrivateCachesAreFollowed = let config = nixos { privateCaches = [ "team" ]; }; in is
    [ config.systemd.services.attic-node-follow.serviceConfig.ExecStart config.nix.extraOptions ]
    [ "/usr/bin/attic-node follow --file ${followed} '--private=team'" "!include ${followed}\n" ];
  testBuildsAreShared = is (nixos { shareBuilds = true; }).services.attic-node.settings.nix-store { share = true; share-local-builds = true; };
  testCopiesReachTheSettings = is
    (map (system: (system { copies = "all"; settings.mesh.replicas = 3; }).services.attic-node.settings.mesh) [ nixos darwin ])
    (lib.replicate 2 { copies = "all"; replicas = 3; });
  testDataInAHome = is (refusals (nixos { settings.data-dir = "/home/me/cache"; })) 1;
  testPusherEqualsThatOfInstall = is
    (texts (pusher.serviceConfig // { Description = pusher.description; After = pusher.after; PartOf = pusher.partOf; StartLimitIntervalSec = pusher.startLimitIntervalSec; WantedBy = pusher.wantedBy; }))
    (lib.mapAttrs (_: lib.replaceStrings [ "@PROGRAM@" "@CACHE@" ] [ "/usr/bin/attic-node" "main" ]) (settingsOf ../attic-node-push.service.in));
  testExclusionsReachThePusher = let options = { push = "main"; pushExclude = [ "*.iso" "-a?" ]; pushSizeMax = "1.5 GiB"; }; in is
    (map (lib.hasInfix " main '--exclude=*.iso' '--exclude=-a?' '--size-max=1.5GiB' ")
      [ (nixos options).systemd.services.attic-node-push.serviceConfig.ExecStart (darwin options).launchd.daemons.attic-node-push.command ])
    [ true true ];
  testPatternThatMatchesNothing = is
    (map (pattern: refusals (nixos { pushExclude = [ pattern ]; })) [ "*.iso" "" "a'b" "%h" "/nix/store/*" "psz32zc269jz40cx0spbf4rz4k0q39dj-a" ])
    [ 0 1 1 1 1 1 ];
  testPushSetsTheHook = is (map (push: (darwin { inherit push; }).nix.settings or { } ? post-build-hook) [ null "main" ]) [ false true ];
  testDaemonAdmitsTheServices = is
    (map (config: config.nix.settings.extra-allowed-users or [ ]) [ (nixos { }) (nixos { push = "main"; }) (darwin { shareBuilds = true; }) ])
    [ [ ] [ "attic-node" ] [ "daemon" ] ];
  testOverriddenHookIsNamed = is
    (map (lib.hasInfix "overrides post-build-hook")
      (evaluate { imports = [ flake.darwinModules.default ]; nix.extraOptions = "post-build-hook = /x\n"; } [ "launchd" "system" ] { push = "main"; }).warnings)
    [ true ];
  testSettingsAreChecked = is (lib.hasInfix "config check" (nixos { }).environment.etc."attic-node/config.toml".source.script) true;
  testFollowingSetsNoList = is (nixos { followCaches = [ "main" ]; }).nix.settings { narinfo-cache-negative-ttl = 60; };
  testNixIncludesTheFollowedKeys = is (nixos { followCaches = [ "*" ]; }).nix.extraOptions "!include ${followed}\n";
  testNixSettingsEqualThoseOfInstall = is
    (texts (darwin { caches.main = key; settings.http.listen = "0.0.0.0:80"; }).nix.settings)
    (settingsOf ../nix.conf // { extra-substituters = "http://127.0.0.1:80/main"; extra-trusted-public-keys = key; });
  testSettingsReachTheFile = is
    (nixos { settings.store.size-cap = "1 GiB"; }).environment.etc."attic-node/config.toml".source.value
    { data-dir = "/var/lib/attic-node"; http.listen = "127.0.0.1:7745"; store.size-cap = "1 GiB"; };
  testDisabled = is [ (nixos { enable = false; }).systemd (darwin { enable = false; }).launchd ] [ { } { } ];
  testFirewallIsClosed = is (nixos { }).networking { };
  testFirewallOpens = is (nixos { openFirewall = true; settings.mesh.listen = "[::]:9"; }).networking.firewall.allowedTCPPorts [ 9 ];
  testMovedData = is (nixos { settings.data-dir = "/srv/a"; }).systemd.services.attic-node.serviceConfig.ReadWritePaths "/srv/a";
  testMovedDataWaitsForItsDisk = let inherit (nixos { settings.data-dir = "/srv/a"; }) systemd; in is
    [ systemd.services.attic-node.unitConfig.RequiresMountsFor systemd.tmpfiles.rules ]
    [ "/srv/a" [ "d /srv/a 0700 attic-node attic-node" ] ];
  testGoodOptions = is (refusals (nixos { caches.main = key; settings.http.tls-key = "/run/key"; })) 0;
  testBadKey = is (refusals (nixos { caches.main = "main"; })) 1;
  testSecretInStore = is (refusals (darwin { settings.http.tls-key = ./test.nix; })) 1;
  testDeclaredSecretInStore = is (refusals (nixos { settings.cache = [ { name = "a"; key-file = ./test.nix; } ]; })) 1;
  testTokenKeyInStore = is (refusals (nixos { settings.auth.token-keys = [ ./test.nix ]; })) 1;
  testPasswordInUrl = is (map (url: refusals (nixos { settings.upstream = [ { inherit url; } ]; })) [ "https://a:80/b@c" "https://me:secret@a" ]) [ 0 1 ];
  testCachesAreAList = is (refusals (nixos { settings.cache.team = { }; })) 1;
  testBuildOnceIsOff = is ((nixos { }).systemd.services ? nix-daemon || (nixos { }).nix.settings or { } ? build-hook) false;
  testBuildOnceSetsTheHookTwice = let config = buildsOnceWith { version = "2.26.3"; }; in
    is config.systemd.services.nix-daemon.environment.NIX_CONFIG "build-hook = ${config.nix.settings.build-hook}";
  testBuildOnceRefusesLix = is (map (pname: refusals (buildsOnceWith { inherit pname; version = "2.93"; })) [ "nix" "lix" ]) [ 0 1 ];
  testNoWarning = is (darwin { followCaches = [ "main" ]; }).warnings [ ];
  testDeterminateIsToldWhatToAdd = is
    (map (lib.hasInfix "!include ${followed}")
      (evaluate { imports = [ flake.darwinModules.default ]; nix.enable = false; } [ "launchd" "system" ] { followCaches = [ "main" ]; }).warnings)
    [ true ];
  testDeterminatesModuleGetsTheLines =
    let
      module = { imports = [ flake.darwinModules.default ]; nix.enable = false; determinateNix.enable = true; };
      config = evaluate module [ "determinateNix" "launchd" "system" ] { followCaches = [ "main" ]; };
    in
    is [ config.warnings (lib.hasInfix "!include ${followed}" config.environment.etc."nix/nix.custom.conf".text) ] [ [ ] true ];
  testLaunchd = is (darwin { }).launchd.daemons.attic-node.command "/usr/bin/attic-node up --config /attic-node.toml";
  testPackageFindsItsLock = is (builtins.pathExists flake.packages.aarch64-darwin.default.cargoLock.lockFile) true;
}
