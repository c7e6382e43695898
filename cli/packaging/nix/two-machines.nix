# Boots two NixOS machines with the module. A build on one reaches a user of the other, also after a rotation.
{ testers }:
let
  member = {
    imports = [ ./nixos.nix ];
    services.attic-node = {
      enable = true;
      openFirewall = true;
      followCaches = [ "main" ];
    };
    users.users.alice.isNormalUser = true;
    environment.etc."example.nix".text = ''
      { name }: derivation {
        inherit name;
        system = builtins.currentSystem;
        builder = "/bin/sh";
        args = [ "-c" "echo $name > $out" ];
      }
    '';
  };
in
testers.runNixOSTest {
  name = "attic-node";

  defaults = { lib, ... }: {
    imports = [ member ];
    nix.enable = true;
    # The machines have no internet.
    nix.settings.substituters = lib.mkForce [ ];
    nix.settings.narinfo-cache-negative-ttl = 0;
  };
  nodes.first = {
    services.attic-node.push = "main";
    # The example has no `src`.
    services.attic-node.packagesOnly = false;
    # The other interface has the same address on both machines.
    services.attic-node.settings.mesh.announce = [ "/dns4/first/tcp/7746" ];
  };
  nodes.second = { };

  testScript = ''
    def reaches_second(name: str) -> None:
        path = first.succeed(f"su - alice -c 'nix-build /etc/example.nix --argstr name {name}'").strip()
        second.wait_until_succeeds(f"su - alice -c 'nix-store --realise {path}'", timeout=120)

    start_all()
    for node in (first, second):
        node.wait_for_unit("attic-node-follow.service")
    ticket = first.succeed("attic-node invite").strip()
    second.succeed(f"attic-node join {ticket} < /dev/null")
    reaches_second("before")

    old = first.succeed("attic-node key show main").splitlines()[0]
    first.succeed("attic-node key rotate main --no-confirm")
    first.succeed(f"attic-node key retire main {old.split(':')[0]} --no-confirm")
    second.wait_until_fails(f"grep -F {old} /var/lib/attic-node-follow/nix.conf", timeout=120)
    reaches_second("after")
    second.succeed("su - alice -c 'attic-node doctor'")
  '';
}
