//! `install` and `uninstall` as on a Mac: a stand-in for `launchctl` runs the real plists.

use std::fs;

use testnet::machine::DebianContainer;
use testnet::program::until;

use super::{MachineLab, PROVEN, await_path, build, printed, wait_for_output};

/// A machine on which the stand-in runs the Nix daemon, and nothing can reach systemd.
fn like_a_mac(lab: &mut MachineLab) -> DebianContainer {
    fs::write(
        lab.files.path().join("launchctl"),
        include_str!("launchctl.pl"),
    )
    .unwrap();
    let machine = lab.bare_machine();
    // On macOS, every user reaches the Nix daemon, and the group `daemon` may write /var/run.
    machine.root_ok(&format!(
        "systemctl stop nix-daemon.socket nix-daemon.service; rm -r /run/systemd/system /usr/bin/systemctl
        install /mnt/launchctl /bin; ln -sf launchctl /bin/ps
        chmod 755 /nix/var/nix/daemon-socket; chgrp daemon /run; chmod 775 /run
        mkdir -p {JOBS}; echo '{NIX_DAEMON}' > {JOBS}/org.nixos.nix-daemon.plist
        launchctl bootstrap system {JOBS}/org.nixos.nix-daemon.plist"
    ));
    until("the Nix daemon", || {
        let ping = "nix --extra-experimental-features nix-command store ping --store daemon";
        machine.user(ping).status.success()
    });
    machine
}

fn files(machine: &DebianContainer) -> String {
    printed(machine.root(
        "find /etc/nix /etc/passwd /etc/attic* /Library /usr/local /var/lib/attic* /var/log/attic* -type f | sort | xargs cksum",
    ))
}

fn jobs(machine: &DebianContainer) -> Vec<String> {
    machine.root_ok("ls /run/launchd").into_lines()
}

#[test]
fn launchd_runs_the_jobs_from_install_to_uninstall() {
    let mut lab = MachineLab::new();
    let machine = like_a_mac(&mut lab);
    let before = files(&machine);
    wait_for_output(
        machine.root_ok("/mnt/attic-node install --push main"),
        PROVEN,
    );
    assert_eq!(machine.root_ok("attic-node install").stderr, "");
    await_path(&machine, &build(&machine, "first"));
    machine.user("attic-node status").succeeds();
    wait_for_output(machine.user("attic-node doctor").succeeds(), PROVEN);
    let user = machine.root("stat -c %U /var/lib/attic-node/admin-token");
    assert_eq!(printed(user), "daemon");
    machine
        .root_ok("touch /etc/attic-node/config.toml; attic-node install")
        .prints("launchctl bootstrap system /Library/LaunchDaemons/attic-node.plist");

    let logs =
        "/var/lib/attic-node/log /var/lib/attic-node/push.log /var/log/attic-node-follow.log";
    machine.root_ok(&format!("truncate --size 11M {logs}"));
    let are_rotated = format!(
        "for log in {logs}; do test $(stat -c %s $log) -lt 100000; test $(stat -c %s $log.old) -gt 11000000; done"
    );
    until("the logs to be rotated", || {
        machine.root(&are_rotated).status.success()
    });
    let second = build(&machine, "second");
    until("the pusher to write to its emptied log", || {
        let log = machine.root_ok("cat /var/lib/attic-node/push.log").stdout;
        assert!(log.len() < 100_000, "the log has a hole");
        log.contains(second.trim_start_matches("/nix/store/"))
    });

    machine.root_ok("/mnt/attic-node uninstall --purge --no-confirm");
    assert_eq!(jobs(&machine), ["org.nixos.nix-daemon"]);
    assert_eq!(files(&machine), before);
    build(&machine, "third");
}

#[test]
fn the_plists_of_an_earlier_version_are_upgraded_and_removed() {
    let mut lab = MachineLab::new();
    let machine = like_a_mac(&mut lab);
    machine.root_ok("/mnt/attic-node install --push main --size-max 1GB");
    let plists = || printed(machine.root(&format!("cat {JOBS}/attic-node*")));
    let current = plists();
    let go_back = format!(
        "cd {JOBS}; sed -i '/ProcessType\\|<!--/d' attic-node*; sed -i /ExitTimeOut/d attic-node-push.plist
        for job in attic-node attic-node-follow attic-node-push; do
          launchctl bootout system/$job || true
          until launchctl bootstrap system {JOBS}/$job.plist; do sleep 0.1; done
        done"
    );
    let node = || machine.root_ok("launchctl print system/attic-node");

    machine.root_ok(&go_back);
    wait_for_output(node(), "spawn type = daemon");
    wait_for_output(machine.root_ok("attic-node install"), PROVEN);
    assert_eq!(plists(), current);
    wait_for_output(node(), "spawn type = interactive");
    await_path(&machine, &build(&machine, "upgraded"));

    machine.root_ok(&go_back);
    machine.root_ok("attic-node uninstall");
    assert_eq!(jobs(&machine), ["org.nixos.nix-daemon"]);
    assert_eq!(
        printed(machine.root(&format!("ls {JOBS}"))),
        "org.nixos.nix-daemon.plist"
    );
}

const JOBS: &str = "/Library/LaunchDaemons";
const NIX_DAEMON: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<plist version="1.0"><dict>
  <key>Label</key><string>org.nixos.nix-daemon</string>
  <key>ProgramArguments</key><array><string>/usr/bin/nix-daemon</string></array>
  <key>KeepAlive</key><true/>
</dict></plist>"#;
