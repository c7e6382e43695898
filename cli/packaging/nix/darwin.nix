{ config, lib, ... }:
let
  cfg = config.services.attic-node;
  dataDir = cfg.settings.data-dir;
in
{
  imports = [ ./common.nix ];

  config = lib.mkIf cfg.enable {
    services.attic-node.account = "daemon";

    system.activationScripts.preActivation.text = ''
      install -d -m 700 -o daemon ${lib.escapeShellArg dataDir}
    '';

    launchd.daemons.attic-node = {
      # Naming the file in the store makes a change of the settings restart the node.
      command = "${cfg.package}/bin/attic-node up --config ${config.environment.etc."attic-node/config.toml".source}";
      environment.ATTIC_NODE_HTTP_GUEST_SOCKET = "/var/run/attic-node.sock";
      serviceConfig = {
        UserName = "daemon";
        KeepAlive = true;
        ExitTimeOut = 90;
        StandardErrorPath = "${dataDir}/log";
      };
    };

    # Nix 2.25 to 2.33 ignore this setting in nix.conf.
    launchd.daemons.nix-daemon = lib.mkIf cfg.buildOnce { environment.NIX_CONFIG = "build-hook = ${cfg.buildHook}"; };

    launchd.daemons.attic-node-follow = lib.mkIf cfg.follows {
      command = cfg.followCommand;
      serviceConfig = {
        KeepAlive = true;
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
        StandardErrorPath = "${dataDir}/push.log";
      };
    };
  };
}
