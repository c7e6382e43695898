//! Tests tickets that name a person, and the revocation of a leaver and of a stolen machine.

use attic_node_core::api::tickets::TicketView;
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::program::until;

use super::{push_and_spread, realise, wait_all_return};

const NAME: &str = "Zoë <b>李</b>";

#[test]
fn all_members_see_whose_a_machine_is_and_who_has_used_a_ticket() {
    let mut cluster = ProcessCluster::new(3);
    cluster.admit(1, &["--for", NAME]);
    cluster.admit(2, &["--for", "Bob", "--open"]);
    cluster[0].crash_and_restart();
    for (observer, node, name) in [(0, 1, NAME), (2, 1, NAME), (0, 2, "Bob"), (1, 2, "Bob")] {
        until("the name to be known", || {
            cluster
                .peer(observer, &cluster[node].id())
                .is_some_and(|peer| peer.people == [name])
        });
    }
    cluster[0]
        .run_ok(&["peers"])
        .prints(&format!("belongs to {NAME}"));
    cluster[0]
        .run_ok(&["ticket", "list"])
        .prints(NAME)
        .prints("used up");
    let tickets: Vec<TicketView> = cluster[0].api_get("cluster/tickets");
    let bobs = tickets
        .iter()
        .find(|ticket| ticket.uses_left.is_none())
        .unwrap();
    assert_eq!(bobs.used_by[0].node.to_string(), cluster[2].id());

    cluster[2].run_ok(&["leave", "--no-confirm"]);
    until("the former member to be named", || {
        cluster[0]
            .run_ok(&["peers"])
            .stdout
            .contains("a machine of Bob, left at")
    });
    cluster[0]
        .run(&["invite", "--for", "two\nlines"])
        .fails()
        .prints("on one line");
}

#[test]
fn revoking_a_person_ends_her_machines_tickets_and_tokens_and_nobody_elses() {
    let cluster = ProcessCluster::new(5);
    cluster.admit(1, &["--for", "Alice"]);
    cluster.admit(2, &["--for", "alice", "--open"]);
    cluster.admit(3, &["--for", "Bob"]);
    let unused = cluster.invite(0, &["--for", "Alice"]);
    let token = cluster[0].issue_token("alice", &["--pull", "main"]);
    // The command runs on an administrator that has printed none of the tickets.
    cluster[0].run_ok(&["admin", "add", &cluster[3].id(), "--no-confirm"]);
    for node in [1, 2] {
        until("the second administrator to know her machine", || {
            cluster
                .peer(3, &cluster[node].id())
                .is_some_and(|peer| !peer.people.is_empty())
        });
    }
    cluster[3]
        .run(&["revoke", "--for", "Alicia", "--no-confirm"])
        .fails()
        .prints("Bob");
    cluster[3].run(&["revoke", "--for", "alice"]).fails();
    assert!(cluster.peer(3, &cluster[1].id()).is_some());

    for _ in 0..2 {
        cluster[3].run_ok(&["revoke", "--for", "alice", "--no-confirm"]);
    }
    until("only Bob's machine to be left", || {
        cluster.peers(0).len() == 1
    });
    cluster.join(4, &unused).fails().prints("revoked");
    let request = Request::get("/main/nix-cache-info").header("X-Forwarded-For", "203.0.113.7");
    assert_ne!(cluster[0].send(request.token(&token)).status, 200);
}

#[test]
fn revoking_a_member_withdraws_its_open_ticket_and_says_first_who_else_has_used_it() {
    let cluster = ProcessCluster::new(4);
    let ticket = cluster.invite(0, &["--write", "main", "--open"]);
    for node in [1, 2] {
        cluster.join(node, &ticket).succeeds();
    }
    until("both uses to be known", || {
        let tickets: Vec<TicketView> = cluster[0].api_get("cluster/tickets");
        tickets[0].used_by.len() == 2
    });
    cluster[0]
        .run(&["revoke", &cluster[1].id()])
        .fails()
        .prints("which others have used too")
        .prints("--write main --expires 7d --open");
    cluster[0].run_ok(&["revoke", &cluster[1].id(), "--no-confirm"]);
    cluster.join(3, &ticket).fails().prints("revoked");
    cluster.wait_connected(&[0, 2]);
}

#[test]
fn the_keys_of_a_stolen_machine_are_replaced_only_after_all_its_pushes_are_gone() {
    let mut cluster = ProcessCluster::joined(3);
    let thief = cluster[2].id();
    let honest = push_and_spread(&cluster, 1, &[0, 1, 2], "honest", 1000);
    let forged = push_and_spread(&cluster, 2, &[0, 1, 2], "forged", 1000);
    let pinned = random_path("forged-and-pinned", 1000);
    cluster[2].push(&[&pinned]).succeeds();
    cluster[2].run_ok(&["pin", "add", "main", "release", &pinned]);
    until("the pin to spread", || {
        cluster[0]
            .run_ok(&["pin", "list", "main"])
            .stdout
            .contains("release")
    });
    cluster[2].stop();
    let stolen_key = cluster[0].public_key("main");
    let command = ["revoke", &thief, "--stolen", "--no-confirm"];

    cluster[0]
        .run(&command)
        .fails()
        .prints("kept by a pin")
        .prints(&format!("--stolen {thief}"));
    assert_eq!(cluster[0].public_key("main"), stolen_key);
    cluster[0].run_ok(&["quarantine", "main", &pinned, "--force"]);

    cluster[1].stop();
    cluster[0]
        .run(&command)
        .fails()
        .prints("no other member was reached");
    assert_eq!(cluster[0].public_key("main"), stolen_key);

    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
    cluster[0].run_ok(&command).prints("What is left for you");
    let keys = cluster[0].run_ok(&["key", "show", "main"]).into_lines();
    assert!(keys.len() == 1 && keys[0] != stolen_key, "{keys:?}");
    for path in [&forged, &pinned] {
        wait_all_return(&cluster, &[0, 1], path, 404);
    }
    realise(&cluster, 0, &[&honest]);
}

#[test]
fn only_a_new_cluster_helps_against_an_administrator() {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &["--for", "Mallory"]);
    cluster[0].run_ok(&["admin", "add", &cluster[1].id(), "--no-confirm"]);
    let key = cluster[0].public_key("main");
    cluster[0]
        .run(&["revoke", "--for", "Mallory"])
        .fails()
        .prints("cluster refound");
    cluster[0]
        .run(&["revoke", "--for", "Mallory", "--stolen", "--no-confirm"])
        .exits_with(1)
        .prints("the thief has the cluster key");
    assert!(cluster.peers(0).is_empty());
    assert_eq!(cluster[0].public_key("main"), key);
}
