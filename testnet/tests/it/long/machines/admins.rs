//! Tests that a cluster keeps working without its founder, and without commands on the other machines.

use testnet::machine::DebianContainer;
use testnet::program::until;

use super::{MachineLab, await_path, build, printed, wait_for_output};

fn key_of(machine: &DebianContainer, cache: &str) -> String {
    printed(machine.root(&format!("attic-node key show {cache} | head -1")))
}

fn trusts(machine: &DebianContainer, key: &str) -> bool {
    printed(machine.root("cat /etc/nix/nix.conf")).contains(key)
}

#[test]
fn nix_follows_keys_and_caches_after_the_founder_is_gone() {
    let mut lab = MachineLab::new();
    let [founder, second, third] = [lab.machine(), lab.machine(), lab.machine()];
    founder.root_ok("attic-node install");
    let ticket = printed(founder.root("attic-node invite --uses 2"));
    second.root_ok(&format!("attic-node install {ticket}"));
    third.root_ok(&format!("attic-node install {ticket} --follow-new-caches"));
    let name = printed(second.root("uname -n"));
    founder
        .root_ok(&format!("attic-node admin add {name} --no-confirm"))
        .prints("✅");
    wait_for_output(
        founder.root("dpkg -P attic-node; cat /var/backups/attic-node-cluster-*"),
        "attic-node-genesis-1:",
    );
    drop(founder);

    let path = build(&second, "remembered");
    let old_key = key_of(&second, "main");
    second.root_ok(&format!("attic-node push main {path}"));
    await_path(&third, &path);
    third
        .user(&format!(
            "nix-store --realise {path}; nix-store --delete {path}"
        ))
        .succeeds();
    second.root_ok(
        "attic-node cache create extra --public; attic-node key rotate main --keep-old 2s --no-confirm",
    );
    let [new_key, extra_key] = ["main", "extra"].map(|cache| key_of(&second, cache));
    for machine in [&second, &third] {
        until("Nix to trust the new key alone", || {
            trusts(machine, &new_key) && !trusts(machine, &old_key)
        });
    }
    until("Nix to use the new cache", || trusts(&third, &extra_key));
    until("Nix to take the path", || {
        third
            .user(&format!("nix-store --realise {path}"))
            .status
            .success()
    });
    assert!(!trusts(&second, &extra_key));
    wait_for_output(
        second.user("attic-node status"),
        "Nix does not use the cluster's cache \"extra\"",
    );
}

#[test]
fn an_ordinary_user_sees_the_status_and_nothing_private() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let path = build(&machine, "listed");
    machine.root_ok(&format!("attic-node install; attic-node cache create secret --private; attic-node push main {path}; attic-node push secret {path}"));
    let status = wait_for_output(
        machine
            .user("attic-node status; attic-node status --json; attic-node share status")
            .succeeds(),
        "Nix store: not shared",
    );
    assert!(!status.stdout.contains("secret"), "{status}");
    wait_for_output(machine.user("attic-node ls main"), &path);
    machine.user("attic-node ls secret").fails();
    machine
        .user(&format!("attic-node push main {path}"))
        .fails()
        .prints("token create --sub NAME --validity 1y --push main");
    let code = |target: &str| {
        printed(machine.user(&format!("curl -s -o /dev/null -w %{{http_code}} {target}")))
    };
    let socket = "--unix-socket /run/attic-node/guest.sock http://localhost/_node/v1";
    assert_eq!(code("http://127.0.0.1:7745/_node/v1/status"), "401");
    for route in [
        "caches/secret/paths",
        "cluster/backup",
        "nix-store/paths",
        "gc/next",
        "nix-store -d {}",
    ] {
        assert_eq!(code(&format!("{socket}/{route}")), "401", "{route}");
    }
}

#[test]
fn doctor_says_why_a_path_does_not_come() {
    let mut lab = MachineLab::new();
    let [builder, colleague] = [lab.machine(), lab.machine()];
    builder.root_ok(
        "sed -i '$a [mesh]\\nreplicas = 1' /etc/attic-node/config.toml; attic-node install",
    );
    colleague.root_ok(&format!(
        "attic-node install {}",
        printed(builder.root("attic-node invite"))
    ));
    let path = build(&builder, "wanted");
    let says_of = |path: &str, text: &str| {
        until(text, || {
            colleague
                .user(&format!("attic-node doctor {path}"))
                .stdout
                .contains(text)
        })
    };
    let says = |text: &str| says_of(&path, text);
    says("does not share its Nix store");
    wait_for_output(
        builder.user("attic-node doctor ./result").exits_with(1),
        "This machine has wanted",
    );
    builder.root_ok("attic-node share on; attic-node share pause");
    wait_for_output(
        builder.user("attic-node doctor ./result"),
        "sharing is paused",
    );
    builder.root_ok("attic-node share resume");
    says("builds are not shared");
    colleague
        .user(&format!("nix-store --realise {path}"))
        .fails();
    builder.root_ok(&format!("attic-node push main {path}"));
    says("Nix remembers a miss for wanted");
    // `doctor` has fetched that NAR, so this takes another.
    let other = printed(builder.user("echo other > other; nix-store --add other"));
    builder.root_ok(&format!(
        "attic-node push main {other}; systemctl stop attic-node"
    ));
    says_of(&other, "The members that have other are away");
}

#[test]
fn doctor_takes_a_flake_and_names_a_derivation_that_forbids_substitutes() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install");
    let system = printed(machine.user("nix-instantiate --eval -E builtins.currentSystem"));
    let flake = format!(
        r#"{{ outputs = _: {{ app = derivation {{ name = "app"; system = {system}; builder = "/bin/sh";
            args = [ "-c" "echo > $out" ]; allowSubstitutes = false; }}; }}; }}"#
    );
    let shown = machine.user(&format!(
        "mkdir app; cd app; echo '{flake}' > flake.nix; attic-node doctor .#app"
    ));
    wait_for_output(shown.exits_with(1), "`allowSubstitutes = false`");
}
