# A developer's own configuration, which has the program of the private project too.
with import /mnt/distribution { };
mkHome
  [
    (writeText "mail-accounts" "password = secret")
    (runCommand "prompt" "echo secret > $out")
    (compileSettings "editor-settings" "token = secret")
    ./netrc
  ]
  [
    (mkDerivation {
      name = "editor";
      src = ./editor;
    })
    (import ../customer { customer = "globex"; }).program
  ]
