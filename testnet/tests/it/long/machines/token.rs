//! The token for a private cache reaches the Nix daemon.

use testnet::program::until;

use super::{MachineLab, printed, wait_for_output};

const PROVEN: &str = "✅ Nix substitutes from \"team\": it fetched";

#[test]
fn root_and_a_trusted_user_can_each_give_the_daemon_a_token() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; attic-node cache create team --private");
    let token =
        printed(machine.root("attic-node token create --sub alice --validity 1h --pull team"));
    let alice = |script: &str| machine.user(&format!("export ATTIC_NODE_TOKEN={token}; {script}"));
    alice("attic-node use team")
        .exits_with(1)
        .prints("use team --system");
    // Lix begins the daemon's warning with a capital.
    alice(
        r#"mkdir lix; printf '#!/bin/sh\n{ /usr/bin/nix "$@" 2>&1 >&3 | sed "s/ignoring the/Ignoring the/" >&2; } 3>&1' > lix/nix
        chmod +x lix/nix; PATH=$PWD/lix:$PATH attic-node use team"#,
    )
    .exits_with(1)
    .prints("takes none");
    alice("test ! -e .config/nix/nix.conf").succeeds();

    machine.root_ok(
        "echo trusted-users = root alice >> /etc/nix/nix.conf; systemctl restart nix-daemon",
    );
    wait_for_output(
        alice("attic-node use team; attic-node doctor team").succeeds(),
        PROVEN,
    );
    assert_eq!(printed(alice("attic-node unuse team; ls .config/nix")), "");

    machine.root_ok("attic-node use team --system");
    wait_for_output(alice("attic-node doctor team").succeeds(), PROVEN);
    wait_for_output(
        machine.user("attic-node doctor"),
        "\"team\", which is private",
    );
    machine.root_ok("attic-node uninstall; test ! -e /etc/nix/netrc");
}

#[test]
fn determinate_nix_gets_the_token_as_a_source_of_its_netrc() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let used = machine.root_ok(
        r#"echo netrc-file = /nix/var/determinate/netrc >> /etc/nix/nix.conf; mkdir /etc/determinate
        echo '{"authentication": {"additionalNetrcSources": ["/mine"]}, "other": 1}' > /etc/determinate/config.json
        attic-node install; attic-node cache create team --private; attic-node use team --system"#,
    );
    // No daemon merges the sources here.
    assert!(
        !used.stderr.contains("Nix substitutes from \"team\""),
        "{used}"
    );
    used.prints("takes the token when its daemon starts");
    let config = || machine.root_ok("cat /etc/determinate/config.json").json();
    let expected = |sources: &[&str]| serde_json::json!({ "authentication": { "additionalNetrcSources": sources }, "other": 1 });
    let source = "/etc/determinate/attic-node.netrc";
    assert_eq!(config(), expected(&[source, "/mine"]));
    machine.root_ok(&format!(
        "grep -q 127.0.0.1 {source}; test ! -e /nix/var/determinate"
    ));
    machine.root_ok(&format!(
        "attic-node unuse team --system; test ! -e {source}"
    ));
    assert_eq!(config(), expected(&["/mine"]));
}

#[test]
fn a_token_is_not_sent_to_another_account_that_took_the_port() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install");
    let token =
        printed(machine.root("attic-node token create --sub alice --validity 1h --pull main"));
    let list = || machine.user(&format!("ATTIC_NODE_TOKEN={token} attic-node ls main"));
    list().succeeds();
    machine.root_ok(
        "systemctl stop attic-node
        systemd-run --uid=nobody systemd-socket-activate --listen 127.0.0.1:7745 cat",
    );
    until("the port to be taken", || {
        list().fails().stderr.contains("port 7745 belongs to user")
    });
}

#[test]
fn the_hint_for_a_tenant_whom_the_daemon_does_not_trust_works_as_printed() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let far = "attic-node --data-dir /srv/far";
    let token = printed(machine.root(&format!(
        "systemd-run -p Type=notify {far} up --listen 127.0.0.1:8080
        {far} token create --sub alice --validity 1h --pull team --push team --create-cache team"
    )));
    machine
        .user(&format!(
            "attic-node login work http://127.0.0.1:8080 {token}; attic-node cache create work:team"
        ))
        .succeeds();
    let refused = machine.user("attic-node use work:team").exits_with(1);
    machine.root_ok(
        refused
            .stderr
            .split_once("run: sudo ")
            .expect("a command")
            .1,
    );
    wait_for_output(
        machine.user("attic-node doctor work:team").succeeds(),
        PROVEN,
    );
    machine.user("attic-node use work:team").succeeds();
    machine
        .root_ok("SUDO_USER=alice attic-node unuse work:team --system; test ! -e /etc/nix/netrc");
}

#[test]
fn install_warns_of_pushing_to_a_tenants_cache() {
    let mut lab = MachineLab::new();
    lab.machine()
        .root("attic-node install; attic-node cache create hers --tenant --public; attic-node install --push hers")
        .prints("the tenant can read this machine's builds");
}
