//! A bad ticket is refused with a specific error.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::program::{start_reading, until};

/// Asserts that node 1 cannot join with this ticket. Returns the error line.
#[track_caller]
fn assert_join_refused(cluster: &ProcessCluster, ticket: &str, hint: &str) -> String {
    let joined = cluster.join(1, ticket).exits_with(1).prints(hint);
    assert_eq!(joined.stdout, "");
    let info = cluster[1].run(&["cluster", "info"]).exits_with(1);
    info.prints("attic-node join");
    assert!(cluster.peers(1).is_empty());
    let first = joined.stderr.lines().next().unwrap_or_default();
    assert!(first.starts_with("error: "), "{joined}");
    first.to_owned()
}

#[test]
fn a_plain_ticket_reads_the_public_caches_and_those_that_it_writes() {
    let cluster = ProcessCluster::with_config(2, "[mesh]\ncopies = \"all\"");
    let [admin, server] = [&cluster[0], &cluster[1]];
    let ticket = admin.run_ok(&["invite", "--write", "team"]).stdout;
    cluster.join(1, ticket.trim()).succeeds();
    until("the server to be known as one", || {
        cluster.peers(0).iter().any(|peer| peer.keeps_all)
    });
    let created = admin
        .run_ok(&["cache", "create", "vault"])
        .prints("may not read \"vault\"");
    admin.run_ok(&["cache", "create", "team"]);
    admin.run_ok(&["cache", "create", "later", "--public"]);
    let readable = || -> Vec<String> {
        let caches = server.view().caches.into_iter();
        caches.map(|cache| cache.name.to_string()).collect()
    };
    until("the caches", || readable() == ["later", "main", "team"]);
    let path = random_path("later-public", 1000);
    admin.run_ok(&["push", "later", &path]);
    until("the path", || server.narinfo("later", &path).status == 200);

    let set = format!("member set {} --read=-public --read=vault", server.id());
    created.prints(&set);
    admin.run_ok(&set.split(' ').collect::<Vec<_>>());
    until("the private cache", || {
        readable() == ["later", "main", "team", "vault"]
    });
}

#[test]
fn each_kind_of_bad_ticket_has_its_own_message() {
    let mut cluster = ProcessCluster::new(4);
    let good = cluster.invite(0, &[]);
    let mut messages = BTreeSet::new();
    let copy = "hint: copy the whole ticket";
    let new = "hint: ask for a new ticket";

    messages.insert(assert_join_refused(&cluster, "hello", copy));
    let damaged = &good[..good.len() - 1];
    messages.insert(assert_join_refused(&cluster, damaged, copy));

    let brief = cluster.invite(0, &["--expires", "1s"]);
    let made = Instant::now();
    until("the ticket to expire", || {
        made.elapsed() > Duration::from_secs(2)
    });
    messages.insert(assert_join_refused(&cluster, &brief, new));

    cluster.join(2, &good).succeeds();
    messages.insert(assert_join_refused(&cluster, &good, new));

    // A ticket whose issuer has moved to another cluster.
    cluster[3].run_ok(&["cluster", "init"]);
    let foreign = cluster.invite(3, &[]);
    cluster[3].run_ok(&["leave", "--no-confirm", "--delete-cluster-key"]);
    cluster[3].run_ok(&["cluster", "init"]);
    messages.insert(assert_join_refused(&cluster, &foreign, new));

    let fresh = cluster.invite(0, &[]);
    cluster[0].kill();
    let reach = "hint: check that a node of the cluster is up";
    messages.insert(assert_join_refused(&cluster, &fresh, reach));
    assert_eq!(
        messages.len(),
        6,
        "one message for two reasons: {messages:#?}"
    );

    // A valid ticket still works after these failures.
    cluster[0].start_again();
    cluster.join(1, &fresh).succeeds();
    cluster.join(1, &fresh).succeeds().prints("already");
}

/// A node may reuse its ticket, because the first response may have been lost.
#[test]
fn a_ticket_is_not_used_up_by_the_same_node_twice() {
    let mut cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &["--uses", "1"]);
    cluster.join(1, &ticket).succeeds();
    cluster[1].stop();
    fs::remove_dir_all(cluster[1].data_dir().join("cluster")).unwrap();
    cluster[1].start_again();
    cluster.join(1, &ticket).succeeds();
    cluster.wait_connected(&[0, 1]);
}

#[test]
fn open_tickets_are_taken_by_every_member_counted_ones_by_issuers() {
    let mut cluster = ProcessCluster::joined(2);
    let counted = cluster.invite(0, &[]);
    let open = cluster.invite(0, &["--open"]);
    let refused = cluster[1].run(&["invite"]).exits_with(1);
    refused.prints("only an administrator of the cluster can");
    let late = cluster.add();
    let later = cluster.add();
    cluster[0].kill();
    cluster.join(late, &counted).exits_with(1);
    cluster.join(late, &open).succeeds();
    cluster.join(later, &open).succeeds();
    cluster.wait_connected(&[1, late, later]);
}

#[test]
fn a_ticket_is_read_from_a_named_pipe() {
    let cluster = ProcessCluster::new(3);
    for (node, name) in [(1, "-"), (2, "/dev/stdin")] {
        let (reader, mut writer) = io::pipe().unwrap();
        writeln!(writer, "{}", cluster.invite(0, &[])).unwrap();
        drop(writer);
        let mut join = cluster[node].cli().command(&["join", name]);
        start_reading(&mut join, reader.into()).wait().succeeds();
    }
    cluster.wait_connected(&[0, 1, 2]);
}

#[cfg(target_os = "linux")]
#[test]
fn a_ticket_does_not_stay_in_the_process_list() {
    let cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &[]);
    cluster[1].freeze();
    let join = cluster[1].cli().start(&["join", &ticket]);
    let file = format!("/proc/{}/cmdline", join.pid().as_raw_nonzero());
    until("the ticket to be replaced", || {
        let shown = fs::read_to_string(&file).unwrap();
        shown.contains("join\0/dev/fd/") && !shown.contains(&ticket)
    });
    cluster[1].thaw();
    join.wait().succeeds();
}

#[test]
fn a_withdrawn_ticket_admits_nobody_at_any_member_and_its_members_stay() {
    let mut cluster = ProcessCluster::new(4);
    let open = cluster.invite(0, &["--open"]);
    let counted = cluster.invite(0, &["--uses", "2"]);
    for node in [1, 2] {
        cluster.join(node, &open).succeeds();
    }
    cluster.wait_connected(&[0, 1, 2]);
    until("the members' records", || {
        cluster.peers(0).iter().all(|peer| !peer.read.is_empty())
    });
    let listed = cluster[0].run_ok(&["ticket", "list", "--json"]);
    assert!(!listed.stdout.contains(&open), "{listed}");
    let listed = listed.json();
    let tickets = listed.as_array().unwrap();
    assert_eq!(tickets.len(), 2);
    let of_open = tickets.iter().find(|ticket| ticket["uses_left"].is_null());
    let id = of_open.unwrap()["id"].as_str().unwrap();

    let away = cluster[2].id();
    cluster[2].stop();
    let withdrawn = cluster[0].run_ok(&["ticket", "revoke", id, "--no-confirm"]);
    assert_eq!(
        withdrawn.stderr.matches("warning").count(),
        1,
        "{withdrawn}"
    );
    withdrawn.prints(&away.to_string()).prints(" is away");
    cluster[0].run_ok(&["ticket", "revoke", &counted, "--no-confirm"]);
    cluster
        .join(3, &counted)
        .exits_with(1)
        .prints("ticket is revoked");
    cluster
        .join(3, &open)
        .exits_with(1)
        .prints("ticket is revoked");

    cluster[1].crash_and_restart();
    cluster[2].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    // This ticket names all members.
    let second = cluster.invite(0, &["--open"]);
    until("the member to be back", || {
        let again = cluster[0].run_ok(&["ticket", "revoke", &second, "--no-confirm"]);
        !again.stderr.contains("warning")
    });
    cluster[0].stop();
    cluster
        .join(3, &second)
        .exits_with(1)
        .prints("ticket is revoked");
}

#[test]
fn peers_lists_a_former_member_in_one_line() {
    let cluster = ProcessCluster::joined(2);
    let left = cluster[1].id();
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    until("the departure", || {
        cluster[0].run_ok(&["peers"]).stdout.contains(" left at ")
    });
    assert!(!cluster[0].run_ok(&["peers"]).stdout.contains(&left));
    cluster[0].run_ok(&["peers", "--json"]).prints(&left);
}
