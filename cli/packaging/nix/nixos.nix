{ config, lib, ... }:
let
  cfg = config.services.attic-node;
  dataDir = cfg.settings.data-dir;
  isMoved = dataDir != "/var/lib/attic-node";
  quotedDir = if lib.hasInfix " " dataDir then ''"${dataDir}"'' else dataDir;
  mesh = cfg.settings.mesh.listen or "[::]:7746";
  # A service that starts and stops with the node.
  besideNode = {
    after = [ "attic-node.service" ];
    partOf = [ "attic-node.service" ];
    startLimitIntervalSec = 0;
    # A switch starts only targets, and units that have changed.
    wantedBy = [ "attic-node.service" "multi-user.target" ];
    path = [ "/run/current-system/sw" ];
  };
in
{
  imports = [ ./common.nix ];

  options.services.attic-node.openFirewall = lib.mkEnableOption "the ports on which members find and reach this node without a relay";

  config = lib.mkIf cfg.enable {
    assertions = [{
      assertion = !lib.any (dir: lib.hasPrefix dir dataDir) [ "/home/" "/root/" ];
      message = "services.attic-node.settings.data-dir is in a home directory, which the service cannot enter: choose one below /var or /srv.";
    }];

    warnings = lib.optional (cfg.push != null && config.nix.daemonUser or "root" != "root")
      "services.attic-node.push pushes nothing, since only a Nix daemon that runs as root can queue its builds: unset nix.daemonUser, or unset push and use `attic-node watch-store`.";

    users.groups.attic-node = { };
    users.users.attic-node = {
      isSystemUser = true;
      group = "attic-node";
      home = dataDir;
      createHome = isMoved;
    };

    # At boot, homes are made before other disks are mounted.
    systemd.tmpfiles = lib.mkIf isMoved { rules = [ "d ${quotedDir} 0700 attic-node attic-node" ]; };

    networking.firewall = lib.mkIf (cfg.openFirewall && mesh != "off") {
      allowedTCPPorts = [ (lib.toInt (lib.last (lib.splitString ":" mesh))) ];
      allowedUDPPorts = [ 5353 ];
    };

    # Nix 2.25 to 2.33 ignore this setting in nix.conf.
    systemd.services.nix-daemon = lib.mkIf cfg.buildsOnce { environment.NIX_CONFIG = "build-hook = ${cfg.buildHook}"; };

    # test.nix compares these with the units in the folder above.
    systemd.services.attic-node-follow = besideNode // {
      enable = cfg.follows;
      description = "Keeps the keys that Nix trusts in step with attic-node";
      serviceConfig = {
        ExecStart = cfg.followCommand;
        User = "root";
        Restart = "on-failure";
        RestartSec = 10;
        NoNewPrivileges = true;
        PrivateDevices = true;
        PrivateTmp = true;
        ProtectKernelModules = true;
        ProtectSystem = true;
      };
    };

    systemd.services.attic-node-push = lib.mkIf (cfg.push != null) (besideNode // {
      description = "Pushes what Nix builds to attic-node";
      after = [ "attic-node.service" "nix-daemon.service" "nix-daemon.socket" ];
      serviceConfig = {
        ExecStart = cfg.pushCommand;
        KillMode = "mixed";
        User = "attic-node";
        Restart = "on-failure";
        RestartSec = 10;
        Nice = 10;
        NoNewPrivileges = true;
        PrivateDevices = true;
        PrivateTmp = true;
        ProtectHome = true;
        ProtectSystem = "strict";
        ReadWritePaths = quotedDir;
      };
    });

    systemd.services.attic-node = {
      description = "Peer-to-peer Nix binary cache";
      # The node may choose BBR, but not load its module. It also starts if that fails.
      after = [ "network.target" "modprobe@tcp_bbr.service" ];
      wants = [ "modprobe@tcp_bbr.service" ];
      wantedBy = [ "multi-user.target" ];
      startLimitIntervalSec = 0;
      unitConfig = lib.optionalAttrs isMoved { RequiresMountsFor = quotedDir; };
      # For the command in nix-store.pause-when.
      path = [ "/run/current-system/sw" ];
      # Otherwise a switch stops the node for the whole activation, which outlasts Nix's retries.
      stopIfChanged = false;
      # The Nix daemon gets the same.
      environment = lib.mapAttrs (_: lib.mkDefault) (config.networking.proxy.envVars or { });
      restartTriggers = [ config.environment.etc."attic-node/config.toml".source ];
      serviceConfig = lib.optionalAttrs isMoved { ReadWritePaths = quotedDir; } // {
        Type = "notify";
        ExecStart = "${cfg.package}/bin/attic-node up --config /etc/attic-node/config.toml";
        ExecStartPre = "-+${cfg.package}/bin/attic-node stopped";
        ExecStop = "-+${cfg.package}/bin/attic-node stopped";
        ExecStopPost = "-+${cfg.package}/bin/attic-node stopped";
        Restart = "on-failure";
        RestartSec = "250ms";
        WatchdogSec = 20;
        WatchdogSignal = "SIGKILL";
        RestartPreventExitStatus = "2 203 216 217 226 228";
        TimeoutStartSec = "infinity";
        User = "attic-node";
        Group = "attic-node";
        StateDirectory = "attic-node";
        StateDirectoryMode = "0700";
        RuntimeDirectory = "attic-node";
        Environment = "ATTIC_NODE_HTTP_GUEST_SOCKET=/run/attic-node/guest.sock";
        UMask = "0077";
        CapabilityBoundingSet = "";
        LockPersonality = true;
        MemoryDenyWriteExecute = true;
        NoNewPrivileges = true;
        PrivateDevices = true;
        PrivateTmp = true;
        ProtectClock = true;
        ProtectControlGroups = true;
        ProtectHome = true;
        ProtectHostname = true;
        ProtectKernelLogs = true;
        ProtectKernelModules = true;
        ProtectKernelTunables = true;
        ProtectProc = "invisible";
        ProtectSystem = "strict";
        RemoveIPC = true;
        RestrictAddressFamilies = "AF_INET AF_INET6 AF_NETLINK AF_UNIX";
        RestrictNamespaces = true;
        RestrictRealtime = true;
        RestrictSUIDSGID = true;
        SystemCallArchitectures = "native";
        SystemCallErrorNumber = "EPERM";
        SystemCallFilter = "@system-service";
      };
    };
  };
}
