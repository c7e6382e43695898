//! Tenants of one node, who have a token and a login, and do not trust each other.

use std::fs;

use testnet::cluster::Cluster;
use testnet::node::TestNode;
use testnet::program::until;

use crate::workstation::Workstation;

fn token_of(node: &TestNode, name: &str) -> String {
    let rights = [
        "pull",
        "push",
        "create-cache",
        "configure-cache",
        "configure-cache-retention",
    ]
    .map(|right| format!("--{right}={name}-*"));
    node.issue_token(name, &rights.each_ref().map(String::as_str))
}

fn token_of_nix(tenant: &Workstation) -> String {
    let netrc = fs::read_to_string(tenant.file("etc/netrc")).unwrap();
    netrc.split_whitespace().nth(5).unwrap().to_owned()
}

#[test]
fn two_tenants_take_the_steps_of_attics_tutorial() {
    let node = TestNode::start();
    let [alice, bob] =
        ["alice", "bob"].map(|name| Workstation::logged_in(&node, &token_of(&node, name)));
    alice
        .run_ok("attic-node cache create work:alice-app")
        .prints("Visibility: private");
    let path = alice.build("hello", "echo hello > $out");
    alice.run_ok("attic-node push work:alice-app ./result");
    alice
        .run_ok("attic-node push work:alice-app ./result")
        .prints("1 already cached");
    assert!(!alice.can_fetch(&path));
    alice.run_ok("attic-node use work:alice-app");
    assert!(alice.can_fetch(&path));
    let advice = alice.run_ok("attic-node doctor work:").prints("it fetched");
    assert!(!advice.stdout.contains("cluster"), "{advice}");

    bob.run_ok("attic-node cache create work:bob-app");
    let listed = bob.run_ok("attic-node cache list work: --json").json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    let refusal = |cache| {
        bob.run(&format!("attic-node use work:{cache}"))
            .exits_with(1)
            .stderr
    };
    assert_eq!(refusal("alice-app"), refusal("alice-nothing"));
    bob.run("attic-node cache create work:alice-other")
        .exits_with(1);
    assert_eq!(bob.build("hello", "echo hello > $out"), path);
    bob.run("attic-node push work:alice-app ./result")
        .exits_with(1);
    bob.run_ok("attic-node push work:bob-app ./result")
        .prints("deduplicated");

    alice.run_ok("attic-node cache configure work:alice-app --public");
    bob.run_ok("attic-node use work:alice-app");
    assert!(bob.can_fetch(&path));

    alice.run_ok("attic-node cache configure work:alice-app --retention-period 1s");
    until("the path to expire", || {
        node.run_ok(&["gc"]);
        alice
            .run_ok("attic-node ls work:alice-app")
            .stdout
            .is_empty()
    });
    assert!(!bob.can_fetch(&path));
    bob.run_ok("attic-node use work:bob-app");
    assert!(bob.can_fetch(&path));
}

#[test]
fn the_token_of_nix_may_only_pull_and_ends_with_the_login_on_all_members() {
    let cluster = Cluster::on_loopback(2, "").join_all();
    for cache in ["alice-a", "alice-b"] {
        cluster[0].run_ok(&["cache", "create", cache, "--private"]);
        cluster.wait_writable(1, cache);
    }
    let token = token_of(&cluster[0], "alice");
    let alice = Workstation::logged_in(&cluster[1], &token);
    alice.run_ok("attic-node use work:alice-a");
    let derived = token_of_nix(&alice);
    alice.run_ok("attic-node use work:alice-b");
    assert_eq!(token_of_nix(&alice), derived);

    let holders = [0, 1].map(|node| cluster[node].user_with(&[("ATTIC_NODE_TOKEN", &derived)]));
    for holder in &holders {
        holder.run_ok(&["ls", "alice-b"]);
        holder.run(&["exec", "alice-a", "--", "true"]).exits_with(1);
    }
    let id = cluster[0].cli().json(&["token", "inspect", &token])["id"].clone();
    cluster[0].run_ok(&["token", "revoke", id.as_str().unwrap(), "--no-confirm"]);
    for holder in &holders {
        until("the token to end", || {
            holder.run(&["ls", "alice-b"]).stderr.contains("revoked")
        });
    }
}

#[test]
fn doctor_judges_a_path_by_the_token_that_nix_has() {
    let node = TestNode::start();
    let token = token_of(&node, "alice");
    let alice = Workstation::logged_in(&node, &token);
    let path = alice.build("hello", "echo hello > $out");
    alice.run_ok("attic-node cache create work:alice-app; attic-node use work:alice-app");
    alice.run_ok("attic-node push work:alice-app result; rm result; nix-store --gc");
    let doctor = format!("attic-node doctor {path}");
    alice.run(&doctor).prints("login work --set-default");
    alice.run_ok("attic-node login work --set-default");
    alice.run_ok(&doctor);

    let id = node.cli().json(&["token", "inspect", &token])["id"].clone();
    node.run_ok(&["token", "revoke", id.as_str().unwrap(), "--no-confirm"]);
    let next = token_of(&node, "alice");
    alice.run_ok(&format!(
        "attic-node login work http://{} {next}",
        node.address()
    ));
    alice.run(&doctor).exits_with(1).prints("Nix needs a token");

    alice.run_ok("attic-node cache configure alice-app --public");
    let bob = Workstation::logged_in(&node, &token_of(&node, "bob"));
    bob.run_ok("attic-node login work --set-default; attic-node use alice-app");
    bob.run_ok(&doctor);
}

#[test]
fn a_default_login_yields_to_flags_hooks_and_services() {
    let node = TestNode::start();
    let alice = Workstation::logged_in(&node, &token_of(&node, "alice"));
    alice
        .run("attic-node cache create alice-app")
        .prints("no node runs");
    alice.run_ok("attic-node login --set-default work; attic-node cache create alice-app");
    for local in [
        "attic-node ls alice-app --data-dir $HOME/data",
        "ATTIC_NODE_DATA_DIR=$HOME/data attic-node ls alice-app",
        "OUT_PATHS= DRV_PATH= attic-node ls alice-app",
        "attic-node queue flush alice-app --queue queue",
    ] {
        alice.run(local).prints("no node runs");
    }
    let endpoint = format!("--endpoint http://{}", node.address());
    alice
        .run(&format!("env -u HOME attic-node {endpoint} ls alice-app"))
        .prints("needs a token");
    alice
        .run(&format!("attic-node ls alice-app {endpoint}"))
        .prints("needs a token");
    alice
        .run(&format!("attic-node ls work:alice-app {endpoint}"))
        .exits_with(2);
    alice
        .run("attic-node login --remove work; attic-node ls alice-app")
        .prints("no node runs");
}

#[test]
fn a_login_is_checked_kept_secret_and_never_replaced_by_the_admin_token() {
    let node = TestNode::start();
    let login = format!("attic-node login work http://{}", node.address());
    let token = token_of(&node, "alice");
    let alice = Workstation::new();
    let file = alice.file(".config/attic-node/logins.toml");
    alice.run(&format!("{login} {token}x")).exits_with(1);
    assert!(!file.exists());

    let data = node.data_dir().display();
    alice
        .run(&format!(
            "{login}; ATTIC_NODE_DATA_DIR={data} attic-node cache create work:a"
        ))
        .prints("needs a token");
    let listed = alice.run_ok(&format!(
        "echo {token} | {login}; attic-node cache list work; attic-node login; stat -c %a {file:?}"
    ));
    assert!(
        listed.stdout.ends_with("600\n") && !listed.stdout.contains(&token),
        "{listed}"
    );

    let damaged = fs::read_to_string(&file)
        .unwrap()
        .replace("token = \"", "token = ");
    fs::write(&file, &damaged).unwrap();
    let refused = alice.run(&login).exits_with(2).prints("logins.toml:3");
    assert!(!refused.stderr.contains(&token), "{refused}");
    assert_eq!(fs::read_to_string(&file).unwrap(), damaged);
}

#[test]
fn use_warns_before_it_replaces_the_token_of_another_login() {
    let node = TestNode::start();
    let user = Workstation::logged_in(&node, &token_of(&node, "alice"));
    user.run_ok(&format!(
        "attic-node login other http://{} {}",
        node.address(),
        token_of(&node, "bob")
    ));
    user.run_ok("for cache in work:alice-app other:bob-app; do attic-node cache create $cache; attic-node use $cache; done")
        .prints("replaces that of \"alice\"")
        .prints("cannot read \"alice-app\"");
}
