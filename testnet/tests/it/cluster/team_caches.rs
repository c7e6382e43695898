//! Tests team caches, and the settings that an owner makes for all members.

use attic_node_core::api::CacheView;
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::NixKeyPair;
use testnet::node::TestNode;
use testnet::program::{soon, until};

fn view(node: &TestNode, cache: &str) -> CacheView {
    let response = || node.api(&format!("caches/{cache}"), None);
    soon("the cache to arrive", || {
        serde_json::from_slice(&response().body).ok()
    })
}

fn is_open_to_visitors(node: &TestNode, cache: &str) -> bool {
    let request = Request::get(&format!("/{cache}/nix-cache-info"));
    node.send(request.header("X-Forwarded-For", "203.0.113.7"))
        .status
        == 200
}

#[test]
fn a_team_cache_is_closed_to_visitors_on_all_members_even_after_its_mark_is_lifted() {
    let mut cluster = ProcessCluster::joined(2);
    cluster[0].run_ok(&["cache", "create", "open", "--public"]);
    cluster[0].run_ok(&["cache", "configure", "open", "--team=false"]);
    cluster[0]
        .run_ok(&["cache", "create", "ci", "--team"])
        .prints("can run code");
    assert!(view(&cluster[1], "ci").team && view(&cluster[1], "main").team);
    assert!(!view(&cluster[1], "open").team);
    assert_eq!(cluster[1].get("/ci/nix-cache-info").status, 200);
    assert!(is_open_to_visitors(&cluster[1], "open"));
    assert!(!is_open_to_visitors(&cluster[1], "ci"));

    cluster[1].stop();
    cluster[0].run_ok(&["cache", "configure", "ci", "--team=false"]);
    cluster[1].start_again();
    until("the mark to go", || !view(&cluster[1], "ci").team);
    assert!(!is_open_to_visitors(&cluster[1], "ci"));
    cluster[0].run_ok(&["cache", "configure", "ci", "--team"]);
    until("the mark to return", || view(&cluster[1], "ci").team);
}

#[test]
fn only_an_administrator_marks_a_cache_and_only_a_public_one_of_the_team() {
    let cluster = ProcessCluster::joined(2);
    cluster[1].run_ok(&["cache", "create", "tools", "--public"]);
    for command in [
        ["cache", "configure", "tools", "--team"],
        ["cache", "create", "mine", "--team"],
    ] {
        cluster[1].run(&command).fails().prints("administrator");
    }
    let token = cluster[0].issue_token("eve", &["--create-cache", "*"]);
    let with_token = cluster[0].user_with(&[("ATTIC_NODE_TOKEN", &token)]);
    with_token
        .run(&["cache", "create", "eves", "--team"])
        .fails()
        .prints("admin token");
    for (option, cause) in [
        ("--private", "private"),
        ("--tenant", "tenant"),
        ("--local", "shared"),
    ] {
        cluster[0]
            .run(&["cache", "create", "other", "--team", option])
            .fails()
            .prints(cause);
    }
    view(&cluster[0], "tools");
    until("the administrator to mark another member's cache", || {
        cluster[0]
            .run(&["cache", "configure", "tools", "--team"])
            .status
            .success()
    });
    until("the mark to reach the owner", || {
        view(&cluster[1], "tools").team
    });
}

#[test]
fn a_team_cache_from_before_the_first_ticket_reaches_the_members() {
    let cluster = ProcessCluster::new(2);
    cluster[0].run_ok(&["cache", "create", "ci", "--team", "--cache-everything"]);
    cluster.admit(1, &[]);
    let ci = view(&cluster[1], "ci");
    assert!(ci.team && ci.cache_everything, "{ci:?}");
}

#[test]
fn members_follow_the_skip_settings_of_the_owner_unless_they_have_their_own() {
    let mut cluster = ProcessCluster::joined(3);
    let key = NixKeyPair::generate("upstream-1").public.to_string();
    let configure = |node: &TestNode, options: &[&str]| {
        node.run_ok(&[&["cache", "configure", "main"], options].concat())
    };
    configure(&cluster[2], &["--cache-everything=false"]).prints("only on this node");
    cluster[2].crash_and_restart();

    let changed = configure(
        &cluster[0],
        &["--cache-everything", "--skip-signed-by", &key],
    );
    assert!(!changed.stderr.contains("only on this node"), "{changed}");
    for node in [1, 2] {
        until("the list to arrive", || {
            view(&cluster[node], "main").skip_signed_by == [key.clone()]
        });
    }
    assert!(view(&cluster[1], "main").cache_everything);
    assert!(!view(&cluster[2], "main").cache_everything);

    configure(&cluster[2], &["--cache-everything"]);
    configure(&cluster[0], &["--cache-everything=false"]);
    for node in [1, 2] {
        until("the member to follow", || {
            !view(&cluster[node], "main").cache_everything
        });
    }
}
