# Evaluates the flake with the library of nixpkgs alone, and returns the tests that fail.
{ lib }:
let
  # The package is at `prefix`, which tells a test whose nixpkgs has built it.
  pkgsWith = { prefix, host ? "aarch64-darwin", build ? host }: lib.fix (pkgs: {
    inherit lib;
    callPackage = lib.callPackageWith pkgs;
    formats.toml = _: { type = lib.types.anything; generate = name: value: { outPath = "/${name}"; inherit value; }; };
    rustPackages.rustc.version = "2";
    rustPackages.rustPlatform.buildRustPackage = package: package // { type = "derivation"; outPath = prefix; };
    stdenv = { hostPlatform = platforms.${host}; buildPlatform = platforms.${build}; };
    installShellFiles = null;
    runCommand = _: { unchecked }: script: unchecked // { inherit script; };
    writeScript = name: text: { outPath = "${builtins.storeDir}/${builtins.hashString "md5" text}-${name}"; inherit text; };
  });
  platforms = lib.genAttrs [ "aarch64-darwin" "x86_64-darwin" ] (system: { inherit system; canExecute = other: other.system == system; });
  flake = (import ../../../flake.nix).outputs {
    self = flake;
    nixpkgs = { inherit lib; legacyPackages.aarch64-darwin = pkgsWith { prefix = "/usr"; }; };
  };

  section = lib.mkOption { type = lib.types.attrsOf lib.types.anything; default = { }; };
  # `sections` stands in for the options that the system declares.
  evaluate = evaluateOn { };
  evaluateOn = machine: module: sections: options: (lib.evalModules {
    specialArgs.pkgs = pkgsWith ({ prefix = "/own"; } // machine);
    modules = [
      module
      { services.attic-node = { enable = true; } // options; }
      { options = lib.genAttrs [ "assertions" "warnings" ] (_: lib.mkOption { type = lib.types.listOf lib.types.raw; }); }
      { options = lib.genAttrs ([ "environment" ] ++ sections) (_: section); }
      {
        options.nix = {
          enable = lib.mkOption { default = true; };
          daemonUser = lib.mkOption { default = "root"; };
          # Like that of nix-darwin, it must not be read without `enable`.
          package = lib.mkOption { type = lib.types.raw; };
          settings = section;
          extraOptions = lib.mkOption { type = lib.types.lines; default = ""; };
        };
      }
    ];
  }).config;
  nixos = evaluate flake.nixosModules.default [ "networking" "systemd" "users" ];
  darwin = evaluate flake.darwinModules.default [ "launchd" "system" ];

  nixosWith = module: evaluate { imports = [ flake.nixosModules.default module ]; } [ "networking" "systemd" "users" ];
  darwinWith = module: evaluate { imports = [ flake.darwinModules.default module ]; } [ "determinateNix" "launchd" "system" ];
  packageOn = machine: module: options: toString (evaluateOn machine module [ "launchd" "system" ] options).services.attic-node.package;

  # The kinds of Nix.
  managed = pname: version: { nix.package = { inherit pname version; outPath = "/n"; }; };
  unmanaged.nix.enable = false;
  determinatesModule = { imports = [ unmanaged ]; determinateNix.enable = true; };

  # What a machine with the options of the guide gets.
  outcome = system: kind:
    let
      config = system kind { followCaches = [ "main" ]; settings.nix-store.share = true; push = "main"; buildOnce = true; };
      daemon = config.systemd.services.nix-daemon or config.launchd.daemons.nix-daemon or null;
      warns = text: lib.any (lib.hasInfix text) config.warnings;
    in
    assert refusals config == 0;
    assert config.nix.settings ? build-hook == (daemon != null);
    assert config.nix.settings ? post-build-hook;
    {
      buildOnce =
        if daemon != null then "on"
        else lib.findFirst (reason: warns "buildOnce is left out: ${reason}") "left out in silence" [ "nix.package is Lix" "nix.enable is false" ];
      settings =
        if !(config.environment.etc ? "attic-node/nix.conf") then "nix.settings"
        else if config.environment.etc."nix/nix.custom.conf".text or "" == "${include}\n" then "included"
        else if warns "\n${include}\n" then "to paste"
        else "unused";
      warnings = lib.length config.warnings;
    };
  gets = system: kind: buildOnce: settings: warnings: is (outcome system kind) { inherit buildOnce settings warnings; };
  include = "!include /etc/attic-node/nix.conf";

  package = flake.packages.aarch64-darwin.default;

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
      # Here the follower asks to be wanted.
      Wants = [ "attic-node-follow.service" ] ++ unit.wants;
      WantedBy = unit.wantedBy;
      StartLimitIntervalSec = unit.startLimitIntervalSec;
    }))
    (settingsOf ../attic-node.service);
  testSwitchRestartsTheNodeInOneStep = is unit.stopIfChanged false;
  testNodeGetsTheProxy = let envVars.https_proxy = "http://proxy:3128"; in
    is (nixosWith { networking.proxy = { inherit envVars; }; } { }).systemd.services.attic-node.environment envVars;
  testPushNeedsADaemonOfRoot = is
    (map (push: map (lib.hasInfix "nix.daemonUser") (nixosWith { nix.daemonUser = "nix"; } { inherit push; }).warnings) [ "main" null ])
    [ [ true ] [ ] ];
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
    (texts (pusher.serviceConfig // { Description = pusher.description; After = pusher.after; PartOf = pusher.partOf; StartLimitIntervalSec = pusher.startLimitIntervalSec; WantedBy = lib.head pusher.wantedBy; }))
    (lib.mapAttrs (_: lib.replaceStrings [ "@PROGRAM@" "@CACHE@" ] [ "/usr/bin/attic-node" "main" ]) (settingsOf ../attic-node-push.service.in));
  testExclusionsReachThePusher = let options = { push = "main"; pushExclude = [ "*.iso" "-a?" ]; pushSizeMax = "1.5 GiB"; packagesOnly = true; }; in is
    (map (lib.hasInfix " main '--exclude=*.iso' '--exclude=-a?' '--size-max=1.5GiB' --packages-only ")
      [ (nixos options).systemd.services.attic-node-push.serviceConfig.ExecStart (darwin options).launchd.daemons.attic-node-push.command ])
    [ true true ];
  testPackagesOnlyNeedsNoPush = is
    (map (system: (system { shareBuilds = true; packagesOnly = true; }).environment.etc."attic-node/packages-only".text) [ nixos darwin ])
    [ "true\n" "true\n" ];
  testPackagesOnlyIsTheDefaultButNoChoice = let config = nixos { push = "main"; }; in is
    [ config.services.attic-node.packagesOnly (config.environment.etc ? "attic-node/packages-only") ]
    [ true false ];
  testDedicatedBuilderSaysSo = let config = nixos { push = "main"; packagesOnly = lib.mkDefault false; }; in is
    [ (lib.hasInfix " main --packages-only=false " config.systemd.services.attic-node-push.serviceConfig.ExecStart) config.environment.etc."attic-node/packages-only".text ]
    [ true "false\n" ];
  testLogsGoOnlyOnRequest = is
    (map (options: lib.hasInfix " --logs " (darwin ({ push = "main"; } // options)).launchd.daemons.attic-node-push.command) [ { } { logs = true; } ])
    [ false true ];
  testExclusionsReachASharedStoreWithoutPush = is
    (nixos { shareBuilds = true; pushExclude = [ "*.iso" ]; }).services.attic-node.settings.nix-store.exclude
    [ "*.iso" ];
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
  testBuildOnceSetsTheHookTwice = let config = nixosWith (managed "nix" "2.26.3") { buildOnce = true; }; in
    is config.systemd.services.nix-daemon.environment.NIX_CONFIG "build-hook = ${config.nix.settings.build-hook}";
  testRegularExpressionsGetAWarning = is
    (map (pattern: lib.length (darwin { push = "main"; pushExclude = [ pattern ]; }).warnings) [ ".*-vendor" "image-.*" "secret.*" "*.tar.*" "python3.*" "secret.**" ])
    [ 1 1 1 0 0 0 ];
  testNoWarning = is (darwin { followCaches = [ "main" ]; }).warnings [ ];

  testNixOSWithNix = gets nixosWith (managed "nix" "2.34.8") "on" "nix.settings" 0;
  testNixOSWithLix = gets nixosWith (managed "lix" "2.95.1") "nix.package is Lix" "nix.settings" 1;
  testNixOSWithDeterminatesPackage = gets nixosWith (managed "determinate-nix" "3.21.8") "on" "nix.settings" 0;
  testNixOSWithDeterminatesModule =
    gets nixosWith (managed "determinate-nix" "3.21.8" // { environment.etc."nix/nix.conf".target = "nix/nix.custom.conf"; }) "on" "nix.settings" 0;
  testNixOSWithoutNixEnable = gets nixosWith unmanaged "nix.enable is false" "to paste" 2;
  testDarwinWithNix = gets darwinWith (managed "nix" "2.34.8") "on" "nix.settings" 0;
  testDarwinWithLix = gets darwinWith (managed "lix" "2.95.1") "nix.package is Lix" "nix.settings" 1;
  testDarwinWithDeterminatesModule = gets darwinWith determinatesModule "nix.enable is false" "included" 1;
  # Also Determinate Nix without its module.
  testDarwinWithoutNixEnable = gets darwinWith unmanaged "nix.enable is false" "to paste" 2;
  testOwnIncludeEndsTheWarning =
    gets darwinWith (unmanaged // { environment.etc."nix/nix.custom.conf".text = "${include}\n"; }) "nix.enable is false" "included" 1;

  testIncludedFileNamesNoStorePath = is
    (darwinWith unmanaged { caches.main = key; followCaches = [ "team" ]; push = "main"; }).environment.etc."attic-node/nix.conf".text
    ''
      extra-substituters = http://127.0.0.1:7745/main
      extra-trusted-public-keys = ${key}
      !include ${followed}
      narinfo-cache-negative-ttl = 60
      post-build-hook = /etc/attic-node/attic-node-push-hook
      extra-allowed-users = daemon
    '';
  testIncludedFileAdmitsASharingNode = is (darwinWith unmanaged { shareBuilds = true; }).environment.etc."attic-node/nix.conf".text "extra-allowed-users = daemon\n";
  testHookOutlivesPush = is
    (map (push: lib.hasInfix "Written by `attic-node queue hook`." (darwinWith unmanaged { inherit push; }).environment.etc."attic-node/attic-node-push-hook".source.text) [ "main" null ])
    [ true false ];
  testOnlyAnUnmanagedDaemonIsRestarted = is (map (kind: (darwinWith kind { }).system.activationScripts ? postActivation) [ { } unmanaged ]) [ false true ];
  testReplacedHookOfDeterminateIsNamed = is
    (map (lib.hasInfix "replaces") (darwinWith { imports = [ determinatesModule ]; determinateNix.customSettings.post-build-hook = "/x"; } { push = "main"; }).warnings)
    [ true ];
  testGeneratedConfigOfDeterminateNeedsTheNetrc = is
    (map (text: lib.length (darwinWith { imports = [ determinatesModule ]; environment.etc."determinate/config.json" = { inherit text; }; } { privateCaches = [ "team" ]; }).warnings)
      [ "{}" ''["/etc/determinate/attic-node.netrc"]'' ])
    [ 1 0 ];
  testApplicationFirewall = is
    (map (openFirewall: lib.hasInfix "--unblockapp" (darwin { inherit openFirewall; }).system.activationScripts.extraActivation.text or "") [ false true ])
    [ false true ];

  testPackageIsTheLockedOne = is (packageOn { } flake.darwinModules.default { }) "/usr";
  testPackageOfTheUserWins = let mine = { type = "derivation"; outPath = "/mine"; }; in is
    (map (package: packageOn { } flake.darwinModules.default { inherit package; }) [ mine (lib.mkDefault mine) ])
    [ "/mine" "/mine" ];
  testPackageWithoutFlakes = is (packageOn { } ./darwin.nix { }) "/own";
  testPackageOnAnotherSystem = is (packageOn { host = "x86_64-darwin"; } flake.darwinModules.default { }) "/own";
  testPackageWhenCrossCompiling = is (packageOn { build = "x86_64-darwin"; } flake.darwinModules.default { }) "/own";
  testModuleCanBeImportedTwice = is
    (map (module: toString (nixosWith module { }).services.attic-node.package) [ flake.nixosModules.default ./nixos.nix ])
    [ "/usr" "/usr" ];

  testLaunchdDoesNotThrottle = is (darwin { }).launchd.daemons.attic-node.serviceConfig.ProcessType "Interactive";
  testLaunchd = is (darwin { }).launchd.daemons.attic-node.command "/usr/bin/attic-node up --config /attic-node.toml";
  testPackageFindsItsLock = is (builtins.pathExists package.cargoLock.lockFile) true;
}
