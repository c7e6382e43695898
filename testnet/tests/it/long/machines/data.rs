//! Tests moving the service's data directory, and which files a package purge leaves.

use super::{MachineLab, await_path, build, printed, wait_for_output};

#[test]
fn install_follows_the_data_to_another_directory() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --push main; attic-node cluster init");
    let first = build(&machine, "first");
    await_path(&machine, &first);
    let mut old = "/var/lib/attic-node";
    for (name, new) in [("disk", "/srv/100% big"), ("home", "/home/cache")] {
        machine.root_ok(&format!(
            r#"systemctl stop attic-node; mv '{old}' '{new}'; sed -i 's|^data-dir.*|data-dir = "{new}"|' {CONFIG}"#
        ));
        machine.root("systemctl start attic-node").fails();
        machine.root_ok("attic-node install");
        // Until then, the pusher may have started with its old unit.
        machine.root_ok("rm -rf /var/lib/attic-node/queue");
        await_path(&machine, &first);
        await_path(&machine, &build(&machine, name));
        machine.root_ok("test ! -e /var/lib/attic-node/queue");
        old = new;
    }
    machine.root_ok("journalctl -u attic-node | grep 'cannot write.*sudo attic-node install'");
    assert_eq!(machine.root_ok("attic-node install").stderr, "");
    let inside = "nsenter -m -t $(systemctl show -P MainPID attic-node)";
    machine
        .root(&format!("{inside} touch /srv/x"))
        .fails()
        .prints("Read-only");
    assert_eq!(
        printed(machine.root(&format!("{inside} ls -A /home"))),
        "cache"
    );

    machine
        .root("attic-node uninstall --purge --no-confirm")
        .exits_with(1)
        .prints("stay in /home/cache");
    machine.root_ok(
        "ls /var/backups/attic-node-*; test ! -e /etc/systemd/system/attic-node.service.d",
    );
    machine.root_ok("rm -r /home/cache; attic-node install");
}

#[test]
fn a_configuration_without_a_data_directory_leads_to_the_data_of_the_service() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let restart_with = |text: &str| {
        machine.root_ok(&format!(
            "echo '{text}' > {CONFIG}; systemctl restart attic-node"
        ));
        machine.user("attic-node status").succeeds();
        printed(machine.root("attic-node key show main"))
    };
    machine.root_ok(&format!("echo '[mesh]' > {CONFIG}; attic-node install"));
    let key =
        printed(machine.root("test -e /var/lib/attic-node/admin-token; attic-node key show main"));
    assert_eq!(restart_with(r#"data-dir = "~/""#), key);
    assert_eq!(restart_with(""), key);

    // The directory that released versions used.
    let nested = "/var/lib/attic-node/.local/share/attic-node";
    machine.root_ok(&format!(
        "systemctl stop attic-node; mv /var/lib/attic-node /tmp/data; mkdir -p {nested}; mv -T /tmp/data {nested}
        chown -R attic-node: /var/lib/attic-node"
    ));
    assert_eq!(restart_with(""), key);

    machine.root_ok(&format!(
        r#"systemctl stop attic-node; mv {nested} /srv/data; echo 'data-dir = "/srv/data"' > {CONFIG}; attic-node install"#
    ));
    assert_eq!(restart_with(""), key);

    assert_ne!(restart_with(r#"data-dir = "/var/lib/attic-node""#), key);
    machine.root_ok("journalctl -u attic-node | grep 'new node.*stay behind in /srv/data'");
    wait_for_output(machine.root("attic-node doctor"), "another node before");
    assert_eq!(restart_with(""), key);

    machine.root_ok("systemctl stop attic-node; mv /srv/data /srv/unmounted");
    machine
        .root("attic-node install")
        .prints("its data is no longer in /srv/data");
}

#[test]
fn install_writes_its_missing_hook_again() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    for options in ["--push main", "", "--push main"] {
        machine.root_ok(&format!("attic-node install {options}"));
        await_path(
            &machine,
            &build(&machine, &format!("with{}", options.len())),
        );
        machine.root_ok("rm /etc/nix/attic-node-push-hook");
        wait_for_output(
            machine.user("attic-node doctor"),
            "Run `sudo attic-node install`",
        );
    }
}

#[test]
fn the_data_directory_may_be_a_link() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        "mkdir /srv/big; ln -s /srv/big /var/lib/attic-node; attic-node install --push main",
    );
    await_path(&machine, &build(&machine, "linked"));
    machine
        .root("chown alice /srv; attic-node install")
        .exits_with(1)
        .prints("cannot be queued below /srv");
}

#[test]
fn install_gives_the_program_to_root_and_warns_of_a_folder_that_a_user_owns() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    let program = "/usr/local/bin/attic-node";
    machine
        .root_ok(&format!("install -o alice /mnt/attic-node {program}; chown alice /usr/local/bin; {program} install"))
        .prints("not only root may write /usr/local/bin");
    assert_eq!(
        printed(machine.root(&format!("stat -c '%U %a' {program}"))),
        "root 755"
    );
    assert_eq!(
        machine
            .root_ok("chown root /usr/local/bin; attic-node install")
            .stderr,
        ""
    );
}

#[test]
fn a_purge_keeps_the_files_that_the_configuration_names() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    let key = "/var/lib/attic-node/token-key";
    machine.root_ok(&format!(
        r#"/mnt/attic-node install
        head -c 32 /dev/urandom | base64 > key; install -m 600 -o attic-node key {key}
        printf '[auth]\ntoken-keys = ["{key}"]\n' >> {CONFIG}"#
    ));
    machine
        .root_ok("attic-node uninstall --purge --no-confirm")
        .prints("token-key stays");
    assert_eq!(
        printed(machine.root("ls -A /var/lib/attic-node")),
        "token-key"
    );
    machine.root_ok("/mnt/attic-node install");
}

const CONFIG: &str = "/etc/attic-node/config.toml";
