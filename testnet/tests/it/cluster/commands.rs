//! Tests the output of the cluster commands, and when they ask for confirmation.

use attic_node_core::api::{PeerState, PeerView};
use serde_json::json;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{run_on_terminal, soon, until};
use testnet::proxy::FaultProxy;
use testnet::sys::unix_time;

/// A node of this name that is in no cluster.
fn named(name: &str) -> TestNode {
    TestNode::with_config(&format!("{ISOLATED}name = \"{name}\"\n"))
}

/// The founder of the cluster "office", once `main` is a cache of it.
fn office() -> TestNode {
    let founder = named("hub");
    founder.run_ok(&["cluster", "init", "--name", "office"]);
    until("the cache to be shared", || {
        founder.view().caches.len() == 1
    });
    founder
}

/// A ticket with the right to write, which has a use left after a node has joined with it.
fn ticket(founder: &TestNode) -> String {
    let invited = founder.run_ok(&["invite", "--write", "*", "--uses", "2"]);
    invited.stdout.trim().to_owned()
}

/// A new member, once the founder has its name and its record.
fn member(founder: &TestNode, name: &str) -> TestNode {
    let member = named(name);
    member.run_ok(&["join", &ticket(founder)]);
    until("the member to be known", || {
        peer(founder, &member.id()).is_some_and(|peer| peer.name.is_some() && !peer.read.is_empty())
    });
    member
}

fn peer(node: &TestNode, id: &str) -> Option<PeerView> {
    let peers: Vec<PeerView> = node.api_get("peers");
    peers.into_iter().find(|peer| peer.node.to_string() == id)
}

#[test]
fn init_names_a_cluster_once() {
    let node = named("hub");
    let made = node.run_ok(&["cluster", "init", "--name", "office"]);
    assert_eq!(made.stdout, format!("{}\n", node.view().cluster));
    made.prints("Created cluster \"office\"");
    node.run(&["cluster", "init"])
        .exits_with(1)
        .prints("in a cluster already")
        .prints("hint: see it with: attic-node cluster info");

    let other = named("other");
    let made = other.cli().json(&["cluster", "init", "--name", "office"]);
    let id = other.view().cluster.to_string();
    assert_eq!(made, json!({ "cluster": id, "name": "office" }));
}

#[test]
fn commands_that_need_a_cluster_say_that_there_is_none() {
    let node = named("alone");
    for line in [
        "cluster info",
        "cluster info --json",
        "peers",
        "revoke desk --no-confirm",
        "leave --no-confirm",
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        let refused = node.run(&args).exits_with(1);
        assert_eq!(refused.stdout, "", "stdout is data");
        refused
            .prints("this node is in no cluster")
            .prints("hint: make one with: attic-node cluster init");
    }
}

#[test]
fn info_shows_the_cluster() {
    let founder = office();
    let _desk = member(&founder, "desk");
    let shown = founder.run_ok(&["cluster", "info"]);
    let node = format!("Node: {}", founder.id());
    for start in [
        "Name: office",
        node.as_str(),
        "Role: keeper, administrator",
        "Certificate: valid, and the membership does not expire",
        "Members: 2 (2 connected)",
        "Cache: main (public, read and write)",
        "Paths: 0",
        "Log: ",
    ] {
        let is_shown = shown.lines().any(|line| line.starts_with(start));
        assert!(is_shown, "{start}: {shown}");
    }
    let shown = founder.cli().json(&["cluster", "info"]);
    let keys = json!([founder.public_key("main")]);
    assert_eq!(shown["caches"][0]["public_keys"], keys);
}

#[test]
fn invite_prints_only_the_ticket_and_gives_it_the_requested_terms() {
    const WEEK: u64 = 7 * 24 * 3600;
    let keepers = "invite --role keeper --read a* --read b --write b --expires 90m --uses 3";
    for (line, messages, terms, seconds) in [
        (
            "invite",
            [
                "a ticket for 1 member",
                "Reads: public caches; writes: nothing",
            ],
            json!(["member", ["-public"], [], 1]),
            WEEK,
        ),
        (
            keepers,
            ["for 3 keepers", "Reads: a* b; writes: b"],
            json!(["keeper", ["a*", "b"], ["b"], 3]),
            90 * 60,
        ),
        (
            "invite --role keeper",
            ["for 1 keeper", "Reads: *; writes: nothing"],
            json!(["keeper", ["*"], [], 1]),
            WEEK,
        ),
        (
            "invite --open",
            ["for any number of members", "like a password"],
            json!(["member", ["-public"], [], null]),
            WEEK,
        ),
    ] {
        let founder = office();
        let args: Vec<&str> = line.split(' ').collect();
        let before = unix_time().as_secs();
        let invited = founder.run_ok(&args);
        let after = unix_time().as_secs();
        assert!(invited.stdout.starts_with("attic1"), "{invited}");
        assert_eq!(invited.stdout.split_whitespace().count(), 1, "{invited}");
        invited.prints(messages[0]).prints(messages[1]);

        let listed = founder.cli().json(&["ticket", "list"]);
        let listed = &listed[0];
        let fields = ["role", "read", "write", "uses_left"].map(|field| &listed[field]);
        assert_eq!(json!(fields), terms);
        let expires = listed["expires"].as_u64().expect("a time");
        assert!((before..=after).contains(&(expires - seconds)), "{listed}");
    }
}

#[test]
fn invite_and_join_print_json() {
    let founder = office();
    let invited = founder.cli().json(&["invite"]);
    let ticket = invited["ticket"].as_str().expect("a ticket");
    assert_eq!(invited, json!({ "ticket": ticket }));
    let old_key = founder.public_key("main");
    founder.run_ok(&["key", "rotate", "main", "--no-confirm"]);
    until("the rotation to be announced", || {
        founder.view().caches[0].public_keys.len() == 2
    });

    let joined = named("desk").cli().json(&["join", ticket]);
    assert_eq!(joined["admitted_by"], founder.id());
    assert_eq!(
        joined["caches"][0]["public_key"],
        founder.public_key("main")
    );
    assert_eq!(joined["caches"][0]["old_public_keys"], json!([old_key]));
    assert_eq!(joined.get("incomplete"), None);
}

#[test]
fn join_counts_the_absent_members_and_prints_the_lines_for_nix_alone() {
    let founder = office();
    founder.run_ok(&["cache", "create", "tools", "--public"]);
    until("the cache to be shared", || {
        founder.view().caches.len() == 2
    });
    member(&founder, "laptop").kill();
    let desk = named("desk");
    let joined = desk.run_ok(&["join", &ticket(&founder)]);
    let lines = format!(
        "extra-substituters = {} {}\nextra-trusted-public-keys = {} {}\n",
        desk.url("main"),
        desk.url("tools"),
        founder.public_key("main"),
        founder.public_key("tools"),
    );
    assert_eq!(joined.stdout, lines);
    let id = founder.id();
    joined
        .prints(&format!("Joined cluster \"office\", admitted by {id}"))
        .prints("1 connected, 1 away");
    let again = desk
        .cli()
        .command(&["join", &ticket(&founder), "--share-store=false"]);
    let shown = run_on_terminal(&again).prints("attic-node use main");
    assert!(!shown.stdout.contains("extra-substituters"), "{shown}");
}

/// One of these refusals is a 504, which other commands retry.
#[test]
fn a_refused_join_is_not_repeated() {
    let mut founder = office();
    let expired = founder.run_ok(&["invite", "--expires", "1s"]).stdout;
    let expiry = unix_time().as_secs() + 1;
    let unreachable = ticket(&founder);
    let node = named("desk");
    let proxy = FaultProxy::clean(node.address());
    let cli = node.cli_through(&proxy);
    let refuse = |ticket: &str, hint: &str| {
        proxy.clear_log();
        cli.run(&["join", ticket]).exits_with(1).prints(hint);
        assert_eq!(proxy.requests("/cluster/join").len(), 1, "{hint}");
    };
    until("the ticket to expire", || unix_time().as_secs() > expiry);
    refuse(expired.trim(), "hint: ask for a new ticket");
    founder.kill();
    refuse(&unreachable, "hint: check that a node of the cluster is up");
}

#[test]
fn a_member_of_one_cluster_is_told_to_leave_before_it_joins_another() {
    let founder = office();
    let other = TestNode::start_founder(ISOLATED);
    other
        .run(&["join", &ticket(&founder)])
        .exits_with(1)
        .prints("the ticket is for another one")
        .prints("run `attic-node leave`");
}

#[test]
fn leave_asks_for_confirmation() {
    let founder = office();
    let desk = member(&founder, "desk");
    desk.run(&["leave"])
        .exits_with(1)
        .prints("not confirmed")
        .prints("hint: pass --no-confirm");
    desk.run_ok(&["cluster", "info"]);
    desk.run_ok(&["leave", "--yes"])
        .prints("Left cluster \"office\"\n");
    desk.run(&["cluster", "info"]).exits_with(1);

    let laptop = member(&founder, "laptop");
    let left = laptop.cli().json(&["leave", "--no-confirm"]);
    assert_eq!(left, json!({ "handed_off": 0, "only_here": 0 }));
}

#[test]
fn peers_shows_the_state_of_each_peer() {
    let founder = office();
    let desk = member(&founder, "desk");
    let mut laptop = member(&founder, "laptop");
    let laptop_id = laptop.id();
    laptop.kill();
    until("the laptop to be away", || {
        peer(&founder, &laptop_id).is_some_and(|peer| matches!(peer.state, PeerState::Away { .. }))
    });
    until("a round trip to the desk", || {
        peer(&founder, &desk.id()).is_some_and(|peer| peer.rtt_ms.is_some())
    });
    let shown = founder.run_ok(&["peers"]);
    let row = |name: &str| -> Vec<String> {
        let line = shown.lines().find(|line| line.starts_with(name));
        let line = line.unwrap_or_else(|| panic!("no {name}: {shown}"));
        line.split_whitespace().map(str::to_owned).collect()
    };
    let version = env!("CARGO_PKG_VERSION");
    let released =
        "NAME STATE ROLE VERSION RTT SENT RECEIVED BEHIND LACKS STRIKES ADDRESS PEER NOTE";
    assert_eq!(row("NAME").join(" "), released);
    assert_eq!(row("desk")[..4], ["desk", "connected", "member", version]);
    assert_eq!(row("desk")[5], "ms");
    assert_eq!(row("laptop")[..3], ["laptop", "away", "member"]);
}

#[test]
fn on_a_terminal_peers_fits_and_shows_ids_only_where_names_fail() {
    let founder = office();
    let peers = || run_on_terminal(&founder.cli().command(&["peers"])).succeeds();
    let _desk = member(&founder, "desk");
    let shown = soon("a verdict", || {
        Some(peers()).filter(|shown| {
            shown
                .stdout
                .contains("desk  connected  healthy  direct  member")
        })
    });
    assert!(!shown.stdout.contains("12D3"), "{shown}");

    let long = member(&founder, "the-workstation-by-the-window-on-floor-2");
    let shown = peers().prints(&format!("floor-2  {}  ", &long.id()[..12]));
    assert!(
        shown.lines().all(|line| line.chars().count() <= 80),
        "{shown}"
    );
}

#[test]
fn on_a_terminal_status_fits_and_counts_this_node_as_connected() {
    let founder = office();
    let _desk = member(&founder, "desk");
    let shown = run_on_terminal(&founder.cli().command(&["status"]))
        .succeeds()
        .prints("office, 2 of 2 members connected");
    // A spinner may have run on the first line, which a carriage return then overwrites.
    let visible = shown
        .lines()
        .filter_map(|line| line.trim_end().rsplit('\r').next());
    let lines: Vec<_> = visible.collect();
    assert!(
        lines[0].contains("This node ") && lines.len() <= 22,
        "{shown}"
    );
    assert!(
        lines.iter().all(|line| line.chars().count() <= 80),
        "{shown}"
    );
    founder
        .run_ok(&["status"])
        .prints("Cluster: office, 2 members (2 connected)");
}

#[test]
fn on_a_terminal_only_the_administrator_is_reminded_of_the_backup() {
    let founder = office();
    let desk = member(&founder, "desk");
    until("the reminder to reach a pipe", || {
        desk.run_ok(&["status"]).stdout.contains("no backup: hub")
    });
    for subcommand in ["status", "doctor"] {
        let shown = |node: &TestNode| run_on_terminal(&node.cli().command(&[subcommand]));
        shown(&founder).prints("no backup");
        let on_desk = shown(&desk).prints("✅");
        assert!(!on_desk.stdout.contains("backup"), "{on_desk}");
    }
}

#[test]
fn on_a_terminal_status_outside_a_cluster_shows_no_success_but_how_to_join() {
    let node = named("desk");
    let shown = run_on_terminal(&node.cli().command(&["status"]))
        .succeeds()
        .prints("none. Join one with");
    assert!(!shown.stdout.contains('✅'), "{shown}");
}

#[test]
fn on_a_terminal_ticket_list_names_the_public_caches_in_words() {
    let founder = office();
    founder.run_ok(&["invite"]);
    let list = ["ticket", "list"];
    run_on_terminal(&founder.cli().command(&list)).prints("  public caches  ");
    founder.run_ok(&list).prints("  -public  ");
}

#[test]
fn messages_call_members_by_name() {
    let founder = office();
    let desk = member(&founder, "desk");
    for (node, admin) in [(&founder, "this machine"), (&desk, "hub")] {
        until("the administrator to be named", || {
            node.run_ok(&["status"])
                .stdout
                .contains(&format!("no backup: {admin}"))
        });
    }
    run_on_terminal(
        &founder
            .cli()
            .command(&["revoke", &desk.id(), "--no-confirm"]),
    )
    .succeeds()
    .prints("Revoked desk;");
}

#[test]
fn revoke_revokes_nobody_after_a_typo_or_without_confirmation() {
    let founder = office();
    let members = [member(&founder, "desk"), member(&founder, "desk")];
    let ids = members.each_ref().map(TestNode::id);
    let refuse = |name: &str, message: &str| {
        founder
            .run(&["revoke", name, "--no-confirm"])
            .exits_with(1)
            .prints(message)
            .prints("hint: see them with: attic-node peers")
    };
    refuse("des", "no member is called des");
    refuse("12D3KooW", "at least 12");
    refuse("desk", "desk could be ")
        .prints(&ids[0])
        .prints(&ids[1]);
    founder
        .run(&["revoke", &ids[0]])
        .exits_with(1)
        .prints("not confirmed")
        .prints("hint: pass --no-confirm");
    founder
        .run(&["revoke", STRANGER, "--no-confirm"])
        .exits_with(1)
        .prints("no member of the cluster has this id");
    for id in &ids {
        assert!(peer(&founder, id).is_some(), "{id} was revoked");
    }
}

#[test]
fn revoke_takes_a_name_or_the_beginning_of_an_id() {
    let founder = office();
    let laptop = member(&founder, "laptop");
    let desk = member(&founder, "desk");
    founder
        .run_ok(&["revoke", "laptop", "--no-confirm"])
        .prints(&format!("Revoked {}", laptop.id()))
        .prints("the ticket that admitted it is withdrawn")
        .prints("`attic-node key rotate main`, and `attic-node key retire main KEY`");
    assert!(peer(&founder, &laptop.id()).is_none());
    founder
        .run(&["revoke", "laptop", "--no-confirm"])
        .exits_with(1)
        .prints("already revoked");

    let id = desk.id();
    let revoked = founder.cli().json(&["revoke", &id[..12], "--no-confirm"]);
    let expected = json!({
        "node": id, "tickets_withdrawn": 1, "caches": [], "keys_to_rotate": ["main"],
        "was_admin": false, "open_tickets": [], "unheard": false,
        "without_copy": { "count": 0, "paths": [] }, "lacks_keeper": false,
    });
    assert_eq!(revoked, expected);
    assert!(peer(&founder, &id).is_none());
}

#[test]
fn revoke_leaves_an_open_ticket_that_the_member_has_not_used() {
    let founder = office();
    let _laptop = member(&founder, "laptop");
    founder.run_ok(&["invite", "--open"]);
    let revoked = founder.run_ok(&["revoke", "laptop", "--no-confirm"]);
    assert!(!revoked.stderr.contains("open ticket"), "{revoked}");
    founder.run_ok(&["ticket", "list"]).prints("any number");
}

/// The id of a node that never was a member.
const STRANGER: &str = "12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp";
