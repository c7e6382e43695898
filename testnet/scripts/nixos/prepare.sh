#!/bin/sh
# Makes a test machine resemble NixOS: its programs are in a read-only store, and no service has /usr/bin.
#
#   prepare.sh NIX-VERSION
set -eu

mkdir -p /srv/nix/bin /srv/base/bin /srv/attic-node/bin
echo "$1" >/srv/nix/version
ln -s "/opt/$1"/bin/* /srv/nix/bin
cp /mnt/attic-node /srv/attic-node/bin
dpkg --listfiles coreutils findutils grep sed systemd | grep -E '^(/usr)?/bin/.' | xargs ln -sf --target-directory=/srv/base/bin
for part in nix base attic-node; do
  ln -s "$(nix-store --add /srv/$part)" /nix/var/nix/gcroots/$part
done
rm -r /srv/attic-node
ln -s /nix/var/nix/gcroots/attic-node/bin/* /nix/var/nix/gcroots/nix/bin/* /usr/local/bin

touch /etc/NIXOS
useradd --system --home /var/lib/attic-node attic-node
cat >/etc/tmpfiles.d/nix-daemon.conf <<END
d /nix/var/nix/daemon-socket 0755 root root
L /run/current-system - - - - /nix/var/nix/gcroots/system
END
systemd-tmpfiles --create nix-daemon.conf
echo '/nix/store /nix/store none bind,ro' >>/etc/fstab
mount /nix/store
