#!/bin/sh
# Nix's build-hook. Written by `attic-node build-once on`; run `attic-node build-once off` instead of deleting it.
# Nix fails every build whose hook is missing or crashes, so this script outlives the program.
program=@PROGRAM@
verbosity=$1
set -- @NIX_HOOK@
# An upgrade of Nix may have moved its own hook.
[ -x "$1" ] || set -- "$(command -v nix || echo /nix/var/nix/profiles/default/bin/nix)" __build-remote
set -- "$@" "$verbosity"

# Lix talks to its hook over a socket.
if [ -p /dev/stdin ] && [ "$("$program" build-hook --check 2>/dev/null </dev/null)" = ready ]; then
  "$program" build-hook "$PPID" "$@" && exit
  status=$?
elif [ -x "$1" ]; then
  exec "$@"
fi

# Nix then builds without a hook. After a remote build, it reads only the status.
echo >&2
echo '# decline-permanently' >&2
while read -r _; do :; done
exit "${status:-1}"
