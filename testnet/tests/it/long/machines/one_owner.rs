//! Tests that commands and the follower service keep each other's changes to Nix's settings, and the operator's.

use testnet::program::until;

use super::{MachineLab, PROVEN, build, printed, replace_key, trusts, wait_for_output};

#[test]
fn commands_that_run_at_once_with_the_follower_all_take_effect() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let conf = || printed(machine.root("cat /etc/nix/nix.conf"));
    let first = conf();
    machine.root_ok(
        "attic-node install
        for cache in a b c; do attic-node cache create $cache --private; done
        for cache in a b c; do attic-node use $cache --system & jobs=\"$jobs $!\"; done
        attic-node key rotate main --no-confirm
        for job in $jobs; do wait $job; done",
    );
    until("the follower", || {
        !machine.root("attic-node doctor").stdout.contains("⚠️")
    });
    let report = machine.root_ok("attic-node doctor");
    assert_eq!(
        report.stdout.matches("✅ Nix substitutes").count(),
        4,
        "{report}"
    );
    machine.root_ok("attic-node uninstall; test ! -e /etc/nix/netrc");
    assert_eq!(conf(), first);
}

#[test]
fn a_new_member_trusts_only_main_and_the_cache_that_it_pushes_to() {
    let mut lab = MachineLab::new();
    let [server, laptop] = [lab.machine(), lab.machine()];
    server.root_ok(
        "attic-node install; attic-node cluster init
        attic-node cache create pr --public; attic-node cache create team --public",
    );
    let ticket = printed(server.root("attic-node invite --write team"));
    laptop.root_ok(&format!("attic-node install {ticket} --push team"));
    let trusted = ["main", "team", "pr"].map(|cache| {
        let key = printed(server.root(&format!("attic-node key show {cache}")));
        trusts(&laptop, &key)
    });
    assert_eq!(trusted, [true, true, false]);
}

#[test]
fn install_brings_back_neither_a_refused_cache_nor_an_ended_key() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        r#"systemctl mask attic-node-follow; attic-node install --follow-new-caches=false
        attic-node invite; attic-node cache create refused --public
        printf '[http]\nlisten = "127.0.0.1:7000"\n' >> /etc/attic-node/config.toml; systemctl restart attic-node"#,
    );
    let [old, new] = replace_key(&machine);
    let report = wait_for_output(machine.user("attic-node doctor"), "are out of date");
    wait_for_output(report, "Run `sudo attic-node install`");
    wait_for_output(machine.root("attic-node install"), PROVEN);
    assert!(trusts(&machine, &new));
    for gone in [&old, "7745", "refused"] {
        assert!(!trusts(&machine, gone), "{gone}");
    }
}

#[test]
fn a_ticket_that_only_reads_is_refused_before_any_change() {
    let mut lab = MachineLab::new();
    let [first, second] = [lab.machine(), lab.machine()];
    let ticket = printed(first.root("attic-node install > /dev/null; attic-node invite"));
    for option in ["--share-builds", "--push main"] {
        second
            .root(&format!("attic-node install {ticket} {option}"))
            .exits_with(1)
            .prints("invite --write main");
    }
    second.root("systemctl is-active attic-node").fails();
    second.root_ok(&format!("attic-node install {ticket}"));
    second
        .root("attic-node install --share-builds")
        .exits_with(1)
        .prints("nothing was changed");
}

#[test]
fn a_daemon_that_cannot_be_restarted_fails_the_command_until_it_is() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let start_by_hand = || {
        machine.root_ok("systemctl stop nix-daemon.socket nix-daemon by-hand || true; systemd-run --collect --unit by-hand nix-daemon");
        until("the daemon", || {
            machine.user("nix-store --add /etc/shells").status.success()
        });
    };
    start_by_hand();
    for _ in 0..2 {
        machine
            .root("attic-node install")
            .exits_with(1)
            .prints("stop nix-daemon and start it again");
    }
    start_by_hand();
    wait_for_output(machine.root_ok("attic-node install"), PROVEN);
}

#[test]
fn a_program_whose_libraries_are_in_the_store_outlives_a_collection() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    let libraries =
        printed(machine.root(
            "mkdir libraries; cp -L /lib/*/libgcc_s.so.1 libraries; nix-store --add libraries",
        ));
    machine.root_ok(&format!(
        "LD_LIBRARY_PATH={libraries} /mnt/attic-node install; nix-collect-garbage; test -e {libraries}
        /mnt/attic-node uninstall; nix-collect-garbage; test ! -e {libraries}"
    ));
}

#[test]
fn a_node_by_hand_gives_way_to_the_program_and_that_to_the_package() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    machine.root_ok("systemd-run --uid=alice --unit by-hand /mnt/attic-node up");
    until("the node", || {
        machine.user("/mnt/attic-node status").status.success()
    });
    machine
        .root_ok("systemctl stop by-hand; SUDO_USER=alice /mnt/attic-node install --push main --build-once")
        .prints("stay behind in /home/alice/.local/share/attic-node");
    machine.root_ok("dpkg -i /mnt/attic-node.deb < /dev/null; ! grep -r /usr/local /etc/nix /etc/systemd/system");
    machine.root_ok("test ! -e /usr/local/bin/attic-node; systemctl is-enabled attic-node");
    wait_for_output(machine.user("attic-node doctor").succeeds(), PROVEN);
    let path = build(&machine, "pushed");
    until("the push", || {
        machine.root("attic-node ls main").stdout.contains(&path)
    });
}

#[test]
fn the_token_of_a_private_cache_moves_with_the_node() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        r#"attic-node install; attic-node cache create team --private; attic-node use team --system
        printf '[http]\nlisten = "127.0.0.2:7000"\n' >> /etc/attic-node/config.toml; systemctl restart attic-node"#,
    );
    until("the follower", || !trusts(&machine, "7745"));
    until("Nix to use the cache", || {
        machine.root("attic-node doctor team").status.success()
    });
    machine.root_ok("grep -q 127.0.0.2 /etc/nix/netrc; ! grep -q 127.0.0.1 /etc/nix/netrc");
}

#[test]
fn doctor_names_an_ended_key_that_the_operator_has_configured() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; echo extra-trusted-public-keys = $(attic-node key show main) >> /etc/nix/nix.conf");
    replace_key(&machine);
    until("the warning", || {
        machine
            .root("attic-node doctor")
            .stdout
            .contains("that has ended")
    });
}
