# The team's private project. It shares the distribution and a setup hook with the public one.
{
  release ? 1,
  customer,
}:
with import /mnt/distribution { inherit release; };
rec {
  program = mkDerivation {
    name = "${customer}-program";
    libraries = [ libtext.dev ];
    src = ./.;
    tools = [
      compiler
      languageHook
    ];
  };

  environment = buildEnv "${customer}-environment" [ program ];

  shell = mkShell {
    name = "${customer}-shell";
    tools = [ environment ];
  };
}
