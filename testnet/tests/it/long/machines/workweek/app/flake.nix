{
  inputs.distribution = {
    url = "path:/mnt/distribution";
    flake = false;
  };

  outputs =
    { self, distribution }:
    {
      packages = builtins.mapAttrs (
        system: _:
        import ./. {
          inherit distribution system;
          src = self;
        }
      ) { aarch64-linux = { }; x86_64-linux = { }; };
    };
}
