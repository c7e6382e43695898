# Evaluates the NixOS module with nixpkgs' library alone, and builds the files that NixOS would make of it.
{ options }:
let
  lib = import ../lib;
  inherit (lib) concatStrings concatMapStrings mapAttrsToList mkOption types;

  # prepare.sh has added these.
  inherit (lib.genAttrs [ "attic-node" "base" "nix" ] (name: builtins.storePath "/nix/var/nix/gcroots/${name}")) attic-node base nix;

  runCommand = name: env: script: derivation (env // {
    inherit name;
    system = builtins.currentSystem;
    PATH = "/usr/bin";
    builder = "/bin/sh";
    args = [ "-ec" script ];
  });
  writeScript = name: text: runCommand name { inherit text; } ''printf %s "$text" > $out; chmod +x $out'';
  eachOf = set: text: concatStrings (mapAttrsToList text set);
  toToml = prefix: set: eachOf set (key: value:
    if lib.isAttrs value then toToml "${prefix}${key}." value else "${prefix}${key} = ${builtins.toJSON value}\n");

  section = mkOption { type = types.attrsOf types.anything; default = { }; };
  list = mkOption { type = types.listOf types.raw; default = [ ]; };
  machine = {
    options = lib.genAttrs [ "environment" "networking" "systemd" "users" ] (_: section) // {
      assertions = list;
      warnings = list;
      nix.enable = mkOption { default = true; };
      nix.package = mkOption { type = types.raw; };
      nix.settings = section;
      nix.extraOptions = mkOption { type = types.lines; default = ""; };
    };
    config = {
      services.attic-node = options // { enable = true; package = attic-node; };
      nix.package = { pname = "nix"; version = lib.fileContents /srv/nix/version; outPath = nix; };
      nix.settings = lib.mapAttrs (_: lib.mkDefault) { allowed-users = [ "*" ]; substituters = [ ]; sandbox = false; };
    };
  };
  inherit (lib.evalModules {
    modules = [ ../packaging/nix/nixos.nix machine ];
    specialArgs.pkgs = {
      inherit runCommand writeScript;
      formats.toml = _: { type = types.anything; generate = name: value: writeScript name (toToml "" value); };
      stdenv = { buildPlatform.canExecute = _: true; hostPlatform = { }; };
    };
  }) config;

  assignments = set: eachOf set (key: value: "${key} = ${if lib.isBool value then lib.boolToString value else toString value}\n");
  settings = isExtra: assignments (lib.filterAttrs (key: _: lib.hasPrefix "extra-" key == isExtra) config.nix.settings);
  nixConf = writeScript "nix.conf" (settings false + settings true + config.nix.extraOptions);

  services = lib.recursiveUpdate config.systemd.services {
    nix-daemon = {
      path = [ nix ];
      restartTriggers = [ nixConf ];
      serviceConfig = { ExecStart = "${nix}/bin/nix-daemon --daemon"; KillMode = "process"; };
    };
  };
  unitText = service: ''
    [Unit]
    ${assignments ({
      After = service.after or [ ];
      PartOf = service.partOf or [ ];
      StartLimitIntervalSec = service.startLimitIntervalSec or 10;
      X-Restart-Triggers = service.restartTriggers or [ ];
    } // service.unitConfig or { })}
    [Service]
    Environment = PATH=${lib.makeSearchPath "bin" (service.path ++ [ base ])}
    ${eachOf (service.environment or { }) (key: value: "Environment = ${builtins.toJSON "${key}=${value}"}\n")}
    ${assignments ({ X-StopIfChanged = service.stopIfChanged or true; } // service.serviceConfig)}
  '';
  unit = name: service:
    if service.enable or true
    then runCommand "unit" { text = unitText service; } ''mkdir $out; printf %s "$text" > $out/${name}'' + "/${name}"
    else "/dev/null";
  link = name: target: "mkdir -p $out/etc/${dirOf name}; ln -s ${target} $out/etc/${name}\n";
in
assert lib.all (check: check.assertion || throw check.message) config.assertions;
runCommand "system" { } ''
  mkdir -p $out/sw/bin
  ln -s ${attic-node}/bin/* ${nix}/bin/* ${base}/bin/* /usr/bin/getent /bin/sh $out/sw/bin
  ${link "nix/nix.conf" nixConf}
  ${eachOf config.environment.etc (name: file: link name (file.source or (writeScript "file" file.text)))}
  ${eachOf services (name: service:
    link "systemd/system/${name}.service" (unit "${name}.service" service)
    + concatMapStrings (by: link "systemd/system/${by}.wants/${name}.service" "../${name}.service") (service.wantedBy or [ ]))}
''
