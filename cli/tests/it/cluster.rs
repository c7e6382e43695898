//! Cluster subcommands, run against an in-memory node.

use attic_node_core::api::{InviteRequest, Revoked, Role};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::memory_cluster::{Cluster, NODES, shut_out};
use crate::memory_node::MemoryNode;
use crate::program::{Home, assert_contains, check};

/// A home directory and a node to run commands against.
struct World {
    node: MemoryNode,
    home: Home,
    _runtime: Runtime,
}

impl World {
    fn new(cluster: Cluster) -> World {
        let runtime = Runtime::new().unwrap();
        let node = runtime.block_on(MemoryNode::start());
        node.state().cluster = cluster;
        World {
            node,
            home: Home::new(),
            _runtime: runtime,
        }
    }

    fn check(&self, line: &str, code: i32, messages: &[&str]) -> String {
        let mut command = self.home.command(line);
        command.env("ATTIC_NODE_ENDPOINT", &self.node.endpoint);
        check(command.env_remove("PATH"), code, messages)
    }

    /// Runs with `--json` and parses stdout.
    fn json(&self, line: &str) -> Value {
        let printed = self.check(&format!("{line} --json"), 0, &[]);
        serde_json::from_str(&printed).unwrap()
    }
}

#[test]
fn init_names_a_cluster_once() {
    let world = World::new(Cluster::default());
    let message = "Created cluster \"office\"";
    let made = world.check("cluster init --name office", 0, &[message]);
    assert_eq!(made.trim(), "0f".repeat(16));
    let hint = "hint: see it with: attic-node cluster info";
    world.check("cluster init", 1, &["InCluster", hint]);
    world.node.state().cluster = Cluster::default();
    let made = world.json("cluster init --name office");
    let wanted = json!({ "cluster": "0f".repeat(16), "name": "office" });
    assert_eq!(made, wanted);
}

#[test]
fn info_shows_the_cluster_or_that_there_is_none() {
    let world = World::new(Cluster::default());
    let hint = "hint: make one with: attic-node cluster init";
    for line in [
        "cluster info",
        "cluster info --json",
        "peers",
        "revoke desk --no-confirm",
        "leave --no-confirm",
    ] {
        assert_eq!(world.check(line, 1, &["NoCluster", hint]), "");
    }
    world.node.state().cluster = Cluster::of_three();
    let shown = world.check("cluster info", 0, &[]);
    for line in [
        "Name: office",
        &format!("Node: {}", NODES[0]),
        "Role: keeper, administrator",
        "Certificate: expired at 2000-02-29 12:00 UTC",
        "Members: 3 (1 connected)",
        "Cache: main (public, read)",
        "Paths: 12",
        "Log: 1 segment, 2.00 KiB",
    ] {
        let found = shown.lines().any(|shown| shown.starts_with(line));
        assert!(found, "{line}: {shown}");
    }
    let shown = world.json("cluster info");
    assert_eq!(shown["caches"][0]["public_keys"], json!(["main:AAAA"]));
}

/// A peer's claim is attributed to that peer. Only a revocation signed by the cluster key is shown
/// as fact.
#[test]
fn info_shows_the_source_of_a_revocation() {
    let world = World::new(Cluster::of_three());
    let check = |revoked: Revoked, begins: &str, contains: &str| {
        world.node.state().cluster.shut_out = Some(revoked.clone());
        let shown = world.check("cluster info", 0, &[]);
        let begins = format!("Certificate: {begins}");
        let line = shown.lines().find(|line| line.starts_with(&begins));
        assert_contains(line.expect(&shown), contains);
        assert_eq!(world.json("cluster info")["revoked"], json!(revoked));
    };
    let (desk, nameless, at) = ((1, Some("desk")), (2, None), Some(951_825_600));
    let one = "but according to desk this node is revoked; no revocation signed by the cluster's key is here";
    check(shut_out(None, &[desk]), "expired at", one);
    let two = format!("but according to desk, {} this node is revoked", NODES[2]);
    check(shut_out(None, &[desk, nameless]), "expired at", &two);
    let proven = "revoked at 2000-02-29 12:00 UTC: the cluster's key signed it";
    check(shut_out(at, &[]), proven, "attic-node leave");
    let both = "revoked at 2000-02-29 12:00 UTC, also reported by desk: the cluster's key";
    check(shut_out(at, &[desk]), both, "attic-node leave");
}

#[test]
fn invite_prints_the_ticket_alone() {
    let world = World::new(Cluster::default());
    let messages = [
        "a ticket for 1 member",
        "Reads: *; writes: nothing",
        "like a password",
    ];
    assert_eq!(world.check("invite", 0, &messages), "attic1ticket\n");
    let line = "invite --role keeper --read a* --read b --write b --expires 90m --uses 3 --json";
    let messages = ["for 3 keepers", "Reads: a* b; writes: b"];
    let printed: Value = world.check(line, 0, &messages).parse().unwrap();
    assert_eq!(printed, json!({ "ticket": "attic1ticket" }));
    world.check("invite --open", 0, &["for any number of members"]);

    let request = |role, read: &[&str], write: &[&str], expires_seconds, uses| InviteRequest {
        role,
        read: read.iter().map(ToString::to_string).collect(),
        write: write.iter().map(ToString::to_string).collect(),
        expires_seconds,
        uses,
    };
    let week = 7 * 24 * 3600;
    let wanted = [
        request(Role::Member, &["*"], &[], week, Some(1)),
        request(Role::Keeper, &["a*", "b"], &["b"], 90 * 60, Some(3)),
        request(Role::Member, &["*"], &[], week, None),
    ];
    assert_eq!(world.node.state().cluster.invited, wanted);
}

#[test]
fn join_shows_the_mesh_forming() {
    let world = World::new(Cluster::default());
    let messages = [
        &format!("Joined cluster \"office\", admitted by {}", NODES[1]),
        "Cache \"main\" had no paths",
        "your cache \"tools\" is \"tools-local\" now",
        &format!("desk ({}) at /ip4/10.0.0.1/tcp/7746", NODES[1]),
        "1 connected, 1 away",
        "attic-node use main",
    ];
    let lines = world.check("join attic1good", 0, &messages);
    assert_eq!(
        lines,
        "extra-substituters = http://127.0.0.1:7745/main http://127.0.0.1:7745/tools\n\
         extra-trusted-public-keys = main:AAAA main-1:BBBB tools:AAAA tools-1:BBBB\n"
    );
    world.node.state().cluster = Cluster::default();
    let joined = world.json("join attic1good");
    assert_eq!(joined["admitted_by"], NODES[1]);
    assert_eq!(joined["caches"][1]["public_key"], "tools:AAAA");
    assert_eq!(joined["caches"][1]["old_public_keys"][0], "tools-1:BBBB");
    assert_eq!(joined.get("incomplete"), None);
}

#[test]
fn join_warns_that_keys_may_be_missing() {
    let world = World::new(Cluster::default());
    let messages = ["warning: still syncing with the cluster"];
    world.check("join attic1slow", 0, &messages);
}

/// Each ticket failure has its own error from the node, and a hint.
#[test]
fn join_explains_a_bad_ticket() {
    let world = World::new(Cluster::default());
    let new = "hint: ask for a new ticket";
    let reach = "hint: check that a node of the cluster is up";
    for (ticket, error, hint) in [
        ("attic1expired", "TicketExpired", new),
        ("attic1usedup", "TicketUsedUp", new),
        ("attic1foreign", "NotAdmitted", new),
        ("attic1nobody", "NobodyReached", reach),
        ("attic1goo", "BadTicket", "hint: copy the whole ticket"),
    ] {
        let printed = world.check(&format!("join {ticket}"), 1, &[error, hint]);
        assert_eq!(printed, "", "stdout is data");
    }
    assert_eq!(world.node.state().requests["join"], 5, "no retries");
    world.node.state().cluster = Cluster::of_three();
    let hint = "leave it with: attic-node leave";
    world.check("join attic1good", 1, &["InCluster", hint]);
}

#[test]
fn leave_asks_first() {
    let world = World::new(Cluster::of_three());
    world.check("leave", 1, &["not confirmed", "hint: pass --no-confirm"]);
    assert!(world.node.state().cluster.name.is_some());
    let messages = ["Left cluster \"office\" (2 NARs handed over"];
    world.check("leave --yes", 0, &messages);
    assert!(world.node.state().cluster.name.is_none());
    world.node.state().cluster = Cluster::of_three();
    let left = world.json("leave --no-confirm");
    assert_eq!(left, json!({ "handed_off": 2, "only_here": 1 }));
}

#[test]
fn peers_shows_each_peers_state() {
    let world = World::new(Cluster::of_three());
    let shown = world.check("peers", 0, &[]);
    let rows: Vec<Vec<_>> = shown
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[0][..4], ["NAME", "STATE", "ROLE", "VERSION"]);
    let desk = ["desk", "connected", "member", "1.0.0", "0.2", "ms"];
    assert_eq!(rows[1][..6], desk);
    assert_eq!(rows[2][..5], ["laptop", "banned", "member", "1.0.0", "-"]);
    assert!(shown.contains("until 2000-02-29 12:00 UTC: wrong bytes"));
    let shown = world.json("peers");
    assert_eq!(shown[0]["node"], NODES[1]);
    assert_eq!(shown[1]["state"], "banned");
}

/// A typo must not revoke any node.
#[test]
fn revoke_takes_an_id_a_name_or_the_beginning_of_an_id() {
    let world = World::new(Cluster::of_three());
    let hint = "hint: see them with: attic-node peers";
    world.check("revoke des", 1, &["no peer is called des", hint]);
    let too_short = ["no peer is called", "at least 12", hint];
    world.check("revoke 12D3KooW", 1, &too_short);
    for (named, node) in [
        ("laptop", NODES[2]),
        (&NODES[1][..12], NODES[1]),
        // Not among the peers, and revoked all the same.
        (NODES[0], NODES[0]),
    ] {
        let done = format!("Revoked {node}");
        let rotate = "`attic-node key rotate main`, and `attic-node key retire main KEY`";
        let line = format!("revoke {named}");
        let hint = "hint: pass --no-confirm";
        world.check(&line, 1, &["not confirmed", hint]);
        assert!(world.node.state().cluster.revoked.is_empty());
        let line = format!("{line} --no-confirm");
        let tickets = "1 ticket that admitted this node";
        let made = "warning: it made the cache \"tools\", and can still sign for it";
        let replace = "attic-node cache destroy tools, then attic-node cache create tools";
        world.check(&line, 0, &[&done, tickets, made, replace, rotate]);
        let revoked = world.node.state().cluster.revoked.pop();
        assert_eq!(revoked.map(|node| node.to_string()).as_deref(), Some(node));
        let wanted = json!({ "node": node, "tickets_withdrawn": 1, "caches": ["tools"],
            "keys_to_rotate": ["main"], "was_admin": false, "open_tickets": [],
        });
        assert_eq!(world.json(&line), wanted);
        world.node.state().cluster.revoked.clear();
    }
    let mut cluster = Cluster::of_three();
    cluster.peers[1].name = Some("desk".into());
    world.node.state().cluster = cluster;
    let both = format!("desk could be {} or {}", NODES[1], NODES[2]);
    world.check("revoke desk", 1, &[&both, hint]);
    assert!(world.node.state().cluster.revoked.is_empty());
}
