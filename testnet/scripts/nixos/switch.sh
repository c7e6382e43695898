#!/bin/sh
# Switches a test machine to the files that the module makes of these options.
#
#   switch.sh '{ push = "main"; }'
#
# As in the NixOS manual, "What happens during a system switch?": changed units stop, /etc changes,
# and then those units and the targets start. A unit with `stopIfChanged = false` only restarts at the end.
set -eu

system=$(nix-build --no-out-link --no-substitute --option sandbox false /mnt/nixos/system.nix --arg options "$1")
changed=
restarted=
for unit in attic-node.service attic-node-follow.service attic-node-push.service nix-daemon.service; do
  if systemctl --quiet is-active $unit && ! cmp --silent /etc/systemd/system/$unit "$system/etc/systemd/system/$unit"; then
    if grep -qs 'X-StopIfChanged = false' "$system/etc/systemd/system/$unit"; then
      restarted="$restarted $unit"
    else
      systemctl stop $unit
      changed="$changed $unit"
    fi
  fi
done

ln -sfn "$system" /nix/var/nix/gcroots/system
ln -sfn "$system/etc" /etc/static
cd /etc/static
find . -type l | while read -r file; do
  mkdir -p "/etc/${file%/*}"
  case $file in
    ./systemd/*) cp --no-dereference --remove-destination "$file" "/etc/$file" ;;
    *) ln -sf "/etc/static/${file#./}" "/etc/$file" ;;
  esac
done

systemctl daemon-reload
echo "$restarted" | xargs -r systemctl restart
echo "$changed sockets.target multi-user.target" | xargs systemctl start
