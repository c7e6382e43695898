{ config, lib, ... }:
let
  cfg = config.services.attic-node;
  dataDir = cfg.settings.data-dir;
  firewall = "/usr/libexec/ApplicationFirewall/socketfilterfw";
  restartsNix = !(config.nix.enable or true);
in
{
  imports = [ ./common.nix ];

  options.services.attic-node.openFirewall = lib.mkEnableOption "incoming connections to the program in the application firewall, on all ports on which it listens";

  config = lib.mkIf cfg.enable {
    services.attic-node.account = "daemon";

    # Time Machine must not restore a node's identity. `attic-node follow` restarts the Nix daemon only after the process in
    # the pid file has ended. The old settings are read here, since /run/current-system may change before the last step.
    system.activationScripts.preActivation.text = ''
      install -d -m 700 -o daemon ${lib.escapeShellArg dataDir}
      /usr/bin/tmutil addexclusion ${lib.escapeShellArg dataDir} 2> /dev/null || true
      echo $$ > /var/run/attic-node-activation.pid
    ''
    + lib.optionalString restartsNix ''
      atticNodeOldSettings=$(cat /run/current-system/etc/attic-node/nix.conf 2> /dev/null || true)
    '';

    # The firewall knows a program by its real path, which changes with each upgrade. This runs before the jobs start.
    system.activationScripts.extraActivation = lib.mkIf cfg.openFirewall {
      text = ''
        atticNodeNew=$(readlink -f ${cfg.package}/bin/attic-node)
        if atticNodeOld=$(readlink -e /run/current-system/sw/bin/attic-node) && [ "$atticNodeOld" != "$atticNodeNew" ]; then
          ${firewall} --remove "$atticNodeOld" > /dev/null || true
        fi
        if ! { ${firewall} --add "$atticNodeNew" && ${firewall} --unblockapp "$atticNodeNew"; } > /dev/null; then
          echo "warning: services.attic-node.openFirewall: the firewall has refused $atticNodeNew" >&2
        fi
      '';
    };

    # nix-darwin restarts only a daemon that it manages. This runs after /etc is switched, and after the steps that use Nix.
    system.activationScripts.postActivation = lib.mkIf restartsNix {
      text = lib.mkAfter ''
        if [ "$atticNodeOldSettings" != "$(cat /etc/attic-node/nix.conf)" ]; then
          for atticNodeJob in system/systems.determinate.nix-daemon system/org.nixos.nix-daemon; do
            if launchctl print "$atticNodeJob" > /dev/null 2>&1; then
              echo "restarting the Nix daemon for attic-node..." >&2
              launchctl kickstart -k "$atticNodeJob" || true
            fi
          done
        fi
      '';
    };

    launchd.daemons.attic-node = {
      # Naming the file in the store makes a change of the settings restart the node.
      command = "${cfg.package}/bin/attic-node up --config ${config.environment.etc."attic-node/config.toml".source}";
      environment.ATTIC_NODE_HTTP_GUEST_SOCKET = "/var/run/attic-node.sock";
      serviceConfig = {
        UserName = "daemon";
        KeepAlive = true;
        # Nix waits for the node, and launchd throttles the processor and the disk for other types.
        ProcessType = "Interactive";
        ExitTimeOut = 90;
        StandardErrorPath = "${dataDir}/log";
      };
    };

    # Nix 2.25 to 2.33 ignore this setting in nix.conf.
    launchd.daemons.nix-daemon = lib.mkIf cfg.buildsOnce { environment.NIX_CONFIG = "build-hook = ${cfg.buildHook}"; };

    launchd.daemons.attic-node-follow = lib.mkIf cfg.follows {
      command = cfg.followCommand;
      # It runs the system's Nix, and launchctl.
      path = [ "/run/current-system/sw/bin" "/usr/bin" "/bin" "/usr/sbin" "/sbin" ];
      serviceConfig = {
        KeepAlive = true;
        ProcessType = "Standard";
        StandardErrorPath = "/var/log/attic-node-follow.log";
      };
    };

    launchd.daemons.attic-node-push = lib.mkIf (cfg.push != null) {
      command = cfg.pushCommand;
      path = [ "/run/current-system/sw/bin" ];
      serviceConfig = {
        # The build hook finds the cache in the file of this name.
        Label = "attic-node-push";
        UserName = "daemon";
        KeepAlive = true;
        ProcessType = "Standard";
        ExitTimeOut = 30;
        StandardErrorPath = "${dataDir}/push.log";
      };
    };
  };
}
