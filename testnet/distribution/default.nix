# A small distribution with the shape of nixpkgs, for tests. Its tools are those of the Debian machine.
# Another `release` changes `stdenv`, and so every path that is built.
{
  system ? builtins.currentSystem,
  release ? 1,
}:
rec {
  # The upstream signs it. It refers to sources that a machine adds itself as it evaluates, and so
  # has without a signature. One is no script, and changes with the release.
  stdenv = derivation {
    name = "stdenv";
    inherit system release;
    builder = "/bin/bash";
    PATH = "/usr/bin:/bin";
    hooks = builtins.genList (
      number:
      builtins.path {
        name = "hook-${toString number}.sh";
        path = ./hook.sh;
      }
    ) 13;
    flags = builtins.path {
      name = "compiler-flags-${toString release}";
      path = ./compiler-flags;
    };
    args = [
      "-ec"
      ''
        mkdir $out
        echo "export PATH=$PATH release=$release flags=$flags" > $out/setup
        printf 'source %s\n' $hooks >> $out/setup
      ''
    ];
  };

  # No signed path refers to the two scripts, which every derivation has as sources.
  mkDerivation =
    attributes:
    derivation (
      {
        inherit system stdenv;
        builder = "/bin/bash";
        outputs = [ "out" ];
        args = [
          "-e"
          ./load-stdenv.sh
          ./build.sh
        ];
      }
      // attributes
    );

  # Most derivations are of this kind. Nix fetches one only if a fetched path refers to it.
  runLocally =
    name: command: attributes:
    mkDerivation (
      attributes
      // {
        inherit name command;
        preferLocalBuild = true;
        allowSubstitutes = false;
      }
    );

  writeText = name: text: runLocally name ''printf %s "$text" > $out'' { inherit text; };

  # Every machine builds it, although the upstream has it. No path refers to it.
  linkPackages = writeText "link-packages.pl" ''
    mkdir $ENV{out} or die $!;
    symlink $_, "$ENV{out}/" . substr $_, 44 or die $! for split ' ', $ENV{paths};
  '';

  buildEnv = name: paths: runLocally name "perl ${linkPackages}" { inherit paths; };

  # Unlike `runLocally`, its derivation looks like that of a package.
  runCommand = name: command: mkDerivation { inherit name command; };

  # A language's library brings it. No upstream has it, and all projects of that language share it.
  languageHook = runCommand "language-hook" "mkdir $out; cp ${./hook.sh} $out/setup-hook";

  # Its output has all its variables.
  mkShell =
    attributes:
    mkDerivation (
      {
        phases = [ "buildPhase" ];
        shellHook = "";
        command = "export > $out";
        preferLocalBuild = true;
      }
      // attributes
    );

  # Each dotfile is a build or a source of its own. The generation itself allows substitutes.
  mkHome =
    files: packages:
    mkDerivation {
      name = "home";
      command = "echo ${buildEnv "home-files" files} ${buildEnv "home-packages" packages} > $out";
      preferLocalBuild = true;
    };

  # As with a flake registry, a system refers to the whole source of the distribution.
  mkSystem =
    name: packages:
    buildEnv name (
      packages
      ++ [
        (writeText "${name}-hostname" name)
        (writeText "${name}-registry" "${./.}")
      ]
    );

  # An editor's settings become byte code. The build looks like a package's, and its `src` is a dotfile.
  compileSettings =
    name: text:
    mkDerivation {
      inherit name;
      src = writeText "${name}.txt" text;
      command = "mkdir $out; gzip < $src > $out/settings.code";
    };

  # It holds a copy of each file, such as a host key, and refers to none.
  mkRamdisk = name: files: runCommand name "cat ${toString (map (file: "${file}") files)} | gzip > $out";

  # It refers to a whole system, and holds a copy of a folder.
  mkImage =
    name: contents: folder:
    runCommand name "(tar -cz -C ${folder} .; echo ${contents}) > $out";

  # Its result is empty, and its log shows the settings of the machine.
  machineTest =
    name: machine:
    runCommand name "cat ${writeText "${name}-driver" "${machine}"}; echo compiling $out; mkdir $out";

  applyPatch =
    name: src: line:
    runLocally name "cp -r --no-preserve=mode $src $out; echo ${line} >> $out/main.txt" { inherit src; };

  compiler = mkDerivation { name = "compiler"; };

  libtext = mkDerivation {
    name = "libtext";
    outputs = [
      "out"
      "dev"
      "man"
    ];
    tools = [ compiler ];
  };

  # What the upstream builds and signs.
  channel = [
    stdenv
    linkPackages
    compiler
  ]
  ++ libtext.all;
}
