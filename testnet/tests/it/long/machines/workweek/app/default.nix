# The team's public project.
{
  distribution ? /mnt/distribution,
  system ? builtins.currentSystem,
  release ? 1,
  src ? ./.,
}:
with import distribution { inherit system release; };
rec {
  parser = mkDerivation {
    name = "parser";
    outputs = [
      "out"
      "dev"
      "man"
    ];
    libraries = [ libtext.dev ];
    tools = [ compiler ];
  };

  app = mkDerivation {
    name = "app";
    inherit src;
    libraries = [ parser.dev ];
    tools = [ compiler ];
  };

  # What a developer enters: the package, with one more tool.
  development = mkDerivation (
    app.drvAttrs
    // {
      tools = [
        compiler
        (mkDerivation { name = "linter"; })
      ];
    }
  );

  tests = mkDerivation {
    name = "tests";
    tools = [ (buildEnv "test-tools" [ parser ]) ];
  };

  host = mkSystem "host" [
    app
    parser.man
  ];
}
