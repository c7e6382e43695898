//! Tests NAR transfers from a member's Nix store, and the reuse of chunks from the node's own Nix store.

use std::thread;

use testnet::http::Request;
use testnet::nix::{NixClient, random_path};
use testnet::program::{self, until};
use testnet::served::NarReadResult;
use testnet::sharing::SharingCluster;

use super::{LONG_DEADLINE, damage, noise};

#[test]
fn a_wired_nix_store_delivers_instead_of_a_cache_on_wifi() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 3]);
    sharing.nodes.make_wireless(0);
    sharing.nodes.wait_connected(&[0, 1, 2]);
    let path = sharing.install(&[1], "tool-1.0", &noise(4 << 20));
    let laptop = &sharing.nodes[2];
    sharing.await_offer(2, 1, &path);
    let root = sharing.stores[1].physical_path("/");
    sharing.nodes[0].run_ok(&["push", "main", &path, "--store", root.to_str().unwrap()]);
    until("the cache's copy to be offered", || {
        laptop.nar_target(&path).contains(".nar.zst")
    });

    sharing.stores[2].realise(&[&path]).succeeds();
    let received = |node: usize| {
        let peer = sharing.nodes.peer(2, &sharing.nodes[node].id());
        peer.unwrap().received_bytes
    };
    assert!(received(1) > 4 * received(0), "{}", sharing.nodes.table());
}

#[test]
fn a_url_serves_ranges_outlasts_a_restart_and_takes_no_disk() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE, LONG_DEADLINE]);
    let path = sharing.install(&[0], "tool-1.0", &noise(2 << 20));
    let url = sharing.await_offer(1, 1, &path);
    let packs = [0, 1].map(|node| sharing.nodes[node].pack_bytes());
    let nar = sharing.nodes[1].read_complete(&path);
    sharing.await_status(1, |status| status.taken_bytes >> 20 == 2);
    sharing.await_status(0, |status| status.served_bytes == nar.len() as u64);
    assert_eq!([0, 1].map(|node| sharing.nodes[node].pack_bytes()), packs);
    assert_eq!(
        sharing.look_up(0, "main", &path),
        None,
        "a node offers its store to its own Nix"
    );

    sharing.nodes[1].stop();
    sharing.nodes[1].start_again();
    sharing.nodes.wait_connected(&[0, 1]);
    let part = sharing.nodes[1].send(Request::get(&url).header("Range", "bytes=500000-1199999"));
    assert!(part.status == 206 && part.body == nar[500_000..1_200_000]);

    sharing.stores[0].run_ok("nix-store", &["--delete", &path]);
    assert_eq!(sharing.nodes[1].get(&url).status, 404);
    assert_eq!(sharing.status(0).offer.damaged, []);
}

#[test]
fn damage_reaches_no_client_and_is_named_and_repaired_from_another_store() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 3]);
    let contents = noise(3 << 20);
    let path = sharing.install(&[0, 1], "tool-1.0", &contents);
    sharing.await_offer(2, 2, &path);
    damage(&sharing, 0, &path);
    // Or all pieces might come from the intact copy.
    sharing.nodes[1].freeze();
    thread::scope(|scope| {
        scope.spawn(|| sharing.nodes[2].read_complete(&path));
        until("damaged bytes to be sent", || {
            sharing.status(0).served_bytes > 0
        });
        sharing.nodes[1].thaw();
    });
    sharing.await_status(0, |status| status.offer.damaged.len() == 1);
    assert!(!sharing.nodes[2].log().contains("peer banned"));
    let status = sharing.nodes[0].run(&["status"]).stdout;
    assert!(
        status.contains(&path) && status.contains("--repair-path"),
        "{status}"
    );

    sharing.await_offer(0, 1, &path);
    sharing.stores[0].run_ok("nix-store", &["--repair-path", &path]);
    sharing.await_status(0, |status| status.offer.damaged.is_empty());

    // Node 1 has hashed the path by now.
    (0..2).for_each(|sharer| damage(&sharing, sharer, &path));
    assert!(matches!(
        sharing.nodes[2].read(&path),
        NarReadResult::Absent
    ));
    sharing.await_status(1, |status| status.offer.damaged.len() == 1);
}

#[test]
fn damage_in_the_only_copy_is_a_miss_and_is_sent_only_if_the_nar_is_withheld() {
    for (len, is_withheld) in [(2 << 20, true), (65 << 20, false)] {
        let builds = format!("share-local-builds = true\nshare-sources = true\n{LONG_DEADLINE}");
        let sharing = SharingCluster::new(&[&builds, LONG_DEADLINE]);
        let worker =
            sharing.nodes[0]
                .cli()
                .start(&["queue", "run", "main", "--packages-only=false"]);
        worker.wait_for_stderr("Pushing the paths");
        let path = sharing.stores[0].add_file("tool-1.0", &vec![7; len]);
        let database = sharing.stores[0].physical_path("/nix/var/nix/db/db.sqlite");
        let database = rusqlite::Connection::open(database).unwrap();
        database
            .execute("UPDATE ValidPaths SET ultimate = 1", [])
            .unwrap();
        sharing.await_offer(1, 1, &path);
        damage(&sharing, 0, &path);
        assert!(matches!(
            sharing.nodes[1].read(&path),
            NarReadResult::Absent
        ));
        sharing.await_status(0, |status| status.offer.damaged.len() == 1);
        assert_eq!(sharing.status(0).served_bytes > 0, is_withheld);
        assert!(!sharing.nodes[1].log().contains("peer banned"));
    }
}

#[test]
fn a_large_publicly_signed_path_is_sent_at_once_and_its_damage_breaks_one_fetch() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let path = sharing.install(&[0], "tool-1.0", &vec![7; 65 << 20]);
    let other = sharing.install(&[0], "other-1.0", b"x");
    sharing.await_offer(1, 1, &path);
    damage(&sharing, 0, &path);
    let url = sharing.look_up(1, "main", &path).unwrap();
    let mut client = sharing.nodes[1].connect();
    client.begin_download(&url);
    assert!(client.read_body((65 << 20) + 112).is_err());
    assert!(matches!(
        sharing.nodes[1].read(&path),
        NarReadResult::Absent
    ));
    sharing.await_status(0, |status| status.offer.damaged.len() == 1);
    assert!(!sharing.nodes[1].log().contains("peer banned"));

    for node in 0..2 {
        sharing.nodes[node].stop();
        sharing.nodes[node].start_again();
    }
    sharing.await_offer(1, 1, &other);
    assert_eq!(sharing.look_up(1, "main", &path), None);
}

#[test]
fn a_large_nar_comes_from_two_stores_and_outlasts_the_sleep_of_one() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 3]);
    let contents = vec![7; 70 << 20];
    let url = sharing.await_offer(2, 2, &sharing.install(&[0, 1], "large", &contents));
    let mut client = sharing.nodes[2].connect();
    // One owner may still be checking the NAR when the other has sent all of it.
    until("both stores to send", || {
        let before = [0, 1].map(|sharer| sharing.status(sharer).served_bytes);
        client.download(&url);
        (0..2).all(|sharer| sharing.status(sharer).served_bytes > before[sharer])
    });
    client.begin_download(&url);
    sharing.nodes[0].freeze();
    assert!(client.read_body(contents.len() + 112).unwrap()[96..].starts_with(&contents));
}

#[test]
fn a_copy_is_kept_on_request_and_the_upload_limit_applies() {
    let sharing = SharingCluster::new(&[
        &format!("{LONG_DEADLINE}upload-rate-max = \"1 MiB\""),
        &format!("keep-copies = true\n{LONG_DEADLINE}"),
    ]);
    let path = sharing.install(&[0], "tool-1.0", &noise(2 << 20));
    sharing.await_offer(1, 1, &path);
    let started = std::time::Instant::now();
    sharing.nodes[1].read_complete(&path);
    assert!(started.elapsed().as_secs() >= 1);
    until("the copy to be stored", || {
        sharing.nodes[1].run(&["ls", "main"]).stdout.trim() == path
    });
}

#[test]
fn a_push_and_a_slow_download_take_chunks_from_an_older_build() {
    let open =
        format!("{LONG_DEADLINE}upload-rate-max = \"3 MiB\"\n[http]\nlisten = \"0.0.0.0:0\"");
    let mut sharing = SharingCluster::new(&[
        &open,
        LONG_DEADLINE,
        &format!("exclude = [\"tool-*\"]\n{LONG_DEADLINE}"),
    ]);
    let mut contents = noise(4 << 20);
    sharing.install(&[0, 1, 2], "tool-1.0", &contents);
    (0..2).for_each(|node| sharing.await_status(node, |status| status.offer.paths == 1));
    contents[2 << 20] ^= 1;
    let builder = NixClient::empty();
    let path = builder.add_file("tool-1.1", &contents);

    let endpoint = format!(
        "http://{}:{}",
        sharing.nodes.network().address(0),
        sharing.nodes[0].address().port()
    );
    let mut push = sharing.nodes[0].cli().command(&[
        "push",
        "main",
        &path,
        "--endpoint",
        &endpoint,
        "--store",
    ]);
    // With a token of its own, the client treats the node as a remote one.
    push.env("ATTIC_NODE_TOKEN", sharing.nodes[0].token());
    program::run(push.arg(builder.physical_path("/"))).succeeds();
    let received = sharing.nodes[0].metric("attic_node_push_received_bytes_total");
    assert!(received.unwrap() < 1e6);

    let other = random_path("measures-the-link", 5 << 20);
    sharing.nodes[0].push(&[&other]).succeeds();
    sharing.await_offer(1, 1, &other);
    sharing.nodes[1].read_complete(&other);

    for (node, sources, reuses) in [(1, 1, true), (2, 2, false)] {
        sharing.await_offer(node, sources, &path);
        let before = sharing.nodes[node].cluster_metric("bulk_received_bytes");
        sharing.nodes[node].read_complete(&path);
        let received = sharing.nodes[node].cluster_metric("bulk_received_bytes") - before;
        assert_eq!(received < 1e6, reuses, "node {node}: {received} bytes");
    }
}

#[test]
fn the_nix_store_is_searched_once_the_link_turns_slow() {
    let mut sharing = SharingCluster::unjoined(&[LONG_DEADLINE; 3]);
    sharing.nodes.make_wireless(1);
    sharing.nodes = sharing.nodes.join_all();
    let len = 8 << 20;
    let contents = noise(2 * len);
    let mut updates = Vec::new();
    for (name, contents) in ["editor", "tool"].iter().zip(contents.chunks(len)) {
        sharing.install(&[2], &format!("{name}-1.0"), contents);
        updates.push(NixClient::host().add_file(&format!("{name}-1.1"), contents));
    }
    sharing.await_status(2, |status| status.offer.paths == 2);
    sharing.nodes[0].push(&updates).succeeds();
    sharing.nodes.wait_listed(2);
    // This measures the link while it is still fast.
    sharing.nodes[2].read_complete(&updates[0]);

    // This holder is not asked for chunks, so its link stays unmeasured.
    for path in [&updates[1], &random_path("last-in-the-log", 1000)] {
        sharing.nodes[1].push(&[path]).succeeds();
    }
    sharing.nodes.wait_listed(3);
    sharing.nodes.network().limit(2, Some(2_500_000));
    let before = sharing.nodes[2].cluster_metric("bulk_received_bytes");
    sharing.nodes[2].read_complete(&updates[1]);
    let received = sharing.nodes[2].cluster_metric("bulk_received_bytes") - before;
    assert!(received < 0.75 * len as f64, "{received} bytes");
}
