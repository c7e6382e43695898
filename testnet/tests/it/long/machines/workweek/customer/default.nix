# The team's private project. It shares only the distribution with the public one.
{
  release ? 1,
  customer,
}:
with import /mnt/distribution { inherit release; };
rec {
  program = mkDerivation {
    name = "${customer}-program";
    libraries = [ libtext.dev ];
    tools = [ compiler ];
  };

  environment = buildEnv "${customer}-environment" [ program ];

  shell = mkShell "${customer}-shell" [ environment ];
}
