#!/usr/bin/env bash
# Makes the files of the machine that tests boot: Debian with systemd, a multi-user Nix, and a user
# `alice` who may use Nix. Needs root.
#
#   testnet/scripts/machine-image.sh DIRECTORY
set -euo pipefail
draft=$1.draft
rm -rf --one-file-system "$draft"

# shellcheck disable=SC2016 # apt expands these.
read -r suite mirror <<<"$(apt-get indextargets --format '$(CODENAME) $(REPO_URI)' 'Label: Debian' | sort)"
mmdebstrap --variant=apt --include=systemd-sysv,dbus,passwd,nix-setup-systemd \
  "$suite" "$draft" "$mirror" >"$1.log" 2>&1 || { tail "$1.log" >&2; exit 1; }
chroot "$draft" useradd --create-home --groups nix-users alice
: >"$draft/etc/machine-id"
rm -f "$draft/etc/hostname"
mv "$draft" "$1"
