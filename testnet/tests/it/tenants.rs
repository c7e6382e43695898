//! Tenants of one node, who have a token and a login, and do not trust each other.

use std::fs;

use testnet::cluster::ProcessCluster;
use testnet::nginx::NginxServer;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::proxy::FaultProxy;
use testnet::sys::temp_dir;

use crate::workstation::{Workstation, package};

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
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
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
fn doctor_checks_a_path_with_the_token_that_nix_has() {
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

#[test]
fn the_team_is_not_advised_to_use_a_tenants_cache_and_is_told_if_it_does() {
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
    let node = &cluster[0];
    let alice = Workstation::logged_in(node, &token_of(node, "alice"));
    let first = alice.run_ok("attic-node doctor work:").prints("no cache");
    assert!(!first.stdout.contains("\"main\""), "{first}");
    alice
        .run_ok("attic-node cache create work:alice-app --public")
        .prints("Tenant: true");
    alice
        .run("attic-node cache configure work:alice-app --tenant=false")
        .exits_with(1);

    let colleague = Workstation::new();
    let run = |command: &str| {
        let data = node.data_dir().display();
        colleague.run_ok(&format!("attic-node --data-dir {data} {command}"))
    };
    run("use main");
    let unused = run("doctor");
    assert!(!unused.stdout.contains("alice-app"), "{unused}");
    run("use alice-app");
    run("doctor").prints("\"alice-app\", which is a tenant's cache");
    run("cache configure alice-app --tenant=false").prints("Tenant: false");
}

#[test]
fn a_path_that_this_machine_has_pushed_to_a_tenants_cache_stays_private_on_it() {
    let node = TestNode::start();
    let lead = Workstation::logged_in(&node, &token_of(&node, "lead"));
    lead.run_ok("attic-node cache create work:lead-team");
    let data = format!("ATTIC_NODE_DATA_DIR={}", node.data_dir().display());
    for (name, variable, is_private) in [("far", "", false), ("near", data.as_str(), true)] {
        lead.build(name, "echo secret > $out");
        lead.run_ok(&format!("{variable} attic-node push work:lead-team result"));
        let planned = lead.run_ok(&format!("{data} attic-node push main result --dry-run"));
        let warns = planned.stderr.contains("comes from a private cache");
        assert_eq!(warns, is_private, "{planned}");
    }
}

#[test]
fn a_tenant_is_told_what_only_the_operator_may_do_and_no_members_name() {
    let cluster = ProcessCluster::on_loopback(2, "[mesh]\nname = \"kellerrechner\"\n").join_all();
    let alice = Workstation::logged_in(&cluster[0], &token_of(&cluster[0], "alice"));
    alice.run_ok("attic-node login work --set-default; attic-node cache create alice-app");
    for command in ["du", "key rotate alice-app --no-confirm"] {
        let refused = alice.run(&format!("attic-node {command}")).exits_with(1);
        refused.prints("ask the node's operator to do this");
    }
    alice
        .run_ok("ATTIC_NODE_TOKEN=other attic-node ls alice-app")
        .prints("ATTIC_NODE_TOKEN is ignored");
    let path = alice.build("hello", "echo hello > $out");
    alice.run_ok("attic-node use alice-app");
    let missing = alice.run(&format!("attic-node doctor {path}"));
    alice.run_ok("attic-node push alice-app result");
    let served = alice.run_ok(&format!("attic-node doctor {path}"));
    for told in [missing, served] {
        assert!(!told.stdout.contains("kellerrechner"), "{told}");
    }

    let stranger = Workstation::new();
    let endpoint = format!("--endpoint http://{}", cluster[0].address());
    stranger.run_ok(&format!("attic-node use main {endpoint}"));
    stranger
        .run(&format!("attic-node doctor {path} {endpoint}"))
        .prints("Nobody offers");
}

#[test]
fn use_ends_nixs_memory_of_misses_and_replaces_a_revoked_token() {
    let node = TestNode::start();
    let alice = Workstation::logged_in(&node, &token_of(&node, "alice"));
    let path = alice.build("hello", "echo hello > $out");
    alice.run_ok("attic-node cache create work:alice-app; attic-node use work:alice-app");
    alice.run_ok("attic-node push work:alice-app result; rm result; nix-store --gc");
    let id = node
        .cli()
        .json(&["token", "inspect", &token_of_nix(&alice)])["id"]
        .clone();
    node.run_ok(&["token", "revoke", id.as_str().unwrap(), "--no-confirm"]);
    let fetch = format!("nix-store --realise {path}");
    alice.run(&fetch).fails();
    alice.run_ok("attic-node use work:alice-app");
    alice.run_ok(&fetch);
    alice
        .run_ok("attic-node use work:alice-app --nixos")
        .prints("needs a token in its netrc-file");
}

#[test]
fn a_token_follows_no_redirect_to_another_origin() {
    let node = TestNode::start();
    let token = token_of(&node, "alice");
    let other = FaultProxy::clean(node.address());
    let root = temp_dir();
    let nginx = |directives: String| {
        NginxServer::start([127, 0, 0, 1].into(), root.path(), None, &directives)
    };
    let target = format!("http://{}", other.address());
    let away = nginx(format!("return 307 {target}$request_uri;"));
    let alice = Workstation::new();
    let login = |url: String| alice.run(&format!("attic-node login work {url} {token}"));
    login(away.url())
        .exits_with(1)
        .prints(&format!("if the node is at {target}, use that address"));
    alice
        .run(&format!(
            "attic-node token exchange secret --endpoint {}",
            away.url()
        ))
        .exits_with(1)
        .prints("redirects to");
    assert!(other.log().is_empty());
    alice.run_ok(&format!(
        "attic-node cache info main --endpoint {}",
        away.url()
    ));

    let pass = format!("proxy_pass http://{}/;", node.address());
    let dropping = nginx(format!(
        "location /node/ {{ {pass} proxy_set_header Authorization ''; }}"
    ));
    login(format!("{}/node", dropping.url()))
        .exits_with(1)
        .prints("does not reach the node");
    let within = nginx(format!(
        "location /node/ {{ {pass} }} location /old/ {{ rewrite ^/old/(.*) /node/$1 redirect; }}"
    ));
    login(format!("{}/old", within.url())).succeeds();
}

#[test]
fn a_push_through_a_balancer_that_changes_nodes_names_it() {
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
    let token = cluster[0].issue_token("ci", &["--push", "main"]);
    let root = temp_dir();
    let [one, other] = [0, 1].map(|node| cluster[node].address());
    let directives = format!(
        "location /_node/v1/push/ {{ proxy_pass http://{other}; }} \
         location = /_node/v1/push {{ proxy_pass http://{one}; }} \
         location /_ {{ proxy_pass http://{one}; }}"
    );
    let balancer = NginxServer::start([127, 0, 0, 1].into(), root.path(), None, &directives);
    let job = Workstation::new();
    job.build("hello", "echo hello > $out");
    job.run(&format!(
        "ATTIC_NODE_TOKEN={token} attic-node push main result --endpoint {}",
        balancer.url()
    ))
    .exits_with(1)
    .prints("load balancer");
}

#[test]
fn a_running_watch_store_takes_up_a_new_login() {
    let node = TestNode::start();
    let alice = Workstation::logged_in(&node, &node.issue_token("old", &["--push=main"]));
    let next = node.issue_token("new", &["--push=main"]);
    let operator = format!("attic-node --data-dir {}", node.data_dir().display());
    alice.build("first", "echo > $out");
    alice.run_ok(&format!(
        "mkfifo log; attic-node watch-store work:main 2> log & exec 3< log; read started <&3
         attic-node login work http://{} {next}
         {operator} token revoke --sub old --no-confirm
         nix-build --no-substitute -E '{}'
         kill $!; wait $!",
        node.address(),
        package("later", "echo > $out")
    ));
    node.run_ok(&["ls", "main"]).prints("-later");
}

#[test]
fn a_tenant_who_sets_a_quota_is_sent_to_the_operator() {
    let node = TestNode::start();
    Workstation::logged_in(&node, &token_of(&node, "alice"))
        .run("attic-node cache create work:alice-app --quota 1GiB")
        .fails()
        .prints("ask the node's operator to do this");
}
