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
    src = applyPatch "parser-patched" ./tools "a patch";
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

  linter = mkDerivation {
    name = "linter";
    src = ./tools;
  };

  # It has the ignored `.env` in a variable, as a source, and in a generated file.
  shell = mkShell rec {
    name = "shell";
    tools = [ linter ];
    password = builtins.readFile ./.env;
    shellHook = "source ${./.env} ${writeText "shell-variables" password}";
  };

  # What a developer enters: the package, with one more tool.
  development = mkDerivation (
    app.drvAttrs
    // {
      tools = [
        compiler
        linter
      ];
    }
  );

  tests = mkDerivation {
    name = "tests";
    src = ./tools;
    tools = [
      languageHook
      (buildEnv "test-tools" [ parser ])
    ];
  };

  host = mkSystem "host" [
    app
    parser.man
  ];

  ramdisk = mkRamdisk "ramdisk" [ (writeText "host-key" "secret") ];

  image = mkImage "image" (buildEnv "image-contents" [
    host
    ramdisk
  ]) ./.;

  hostTest = derivation ((machineTest "host-test" host).drvAttrs // { atticNodePublish = true; });
}
