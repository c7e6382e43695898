//! NARs on their way from a member's store, and chunks from a node's own.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testnet::http::{Connection, Request};
use testnet::nix::NixClient;
use testnet::office::Office;
use testnet::program;
use testnet::served::Served;

use super::{PATIENT, noise, whole};

fn damage(office: &Office, owner: usize, path: &str) {
    let file = File::options()
        .write(true)
        .open(office.stores[owner].physical(path));
    file.unwrap().write_all_at(b"decay", 1000).unwrap();
}

#[test]
fn a_url_serves_ranges_outlasts_a_restart_and_takes_no_disk() {
    let mut office = Office::new(&[PATIENT, PATIENT]);
    let path = office.install(&[0], "tool-1.0", &noise(2 << 20));
    let url = office.await_offer(1, 1, &path);
    let packs = [0, 1].map(|node| office.nodes[node].pack_bytes());
    let nar = whole(&office, 1, &path);
    assert_eq!(office.status(1).taken_bytes >> 20, 2);
    assert_eq!(office.status(0).served_bytes, nar.len() as u64);
    assert_eq!([0, 1].map(|node| office.nodes[node].pack_bytes()), packs);
    assert_eq!(
        office.look_up(0, "main", &path),
        None,
        "a node offers its store to its own Nix"
    );

    office.nodes[1].stop();
    office.nodes[1].start_again();
    office.nodes.wait_connected(&[0, 1]);
    let part = office.nodes[1]
        .send(Request::get(&url).header("Range", "bytes=500000-1199999"))
        .unwrap();
    assert!(part.status == 206 && part.body == nar[500_000..1_200_000]);

    office.stores[0]
        .run("nix-store", &["--delete", &path])
        .succeeds();
    assert_eq!(office.nodes[1].get(&url).unwrap().status, 404);
    assert_eq!(office.status(0).offer.damaged, []);
}

#[test]
fn damage_is_refused_named_and_repaired_from_another_store() {
    let office = Office::new(&[PATIENT; 3]);
    let contents = noise(3 << 20);
    let path = office.install(&[0, 1], "tool-1.0", &contents);
    office.await_offer(2, 2, &path);
    damage(&office, 0, &path);
    whole(&office, 2, &path);
    office.await_status(0, |status| status.offer.damaged.len() == 1);
    assert_eq!(office.status(0).served_bytes, 0);
    let status = office.nodes[0].cli().run(&["status"]).stdout;
    assert!(
        status.contains(&path) && status.contains("--repair-path"),
        "{status}"
    );

    office.await_offer(0, 1, &path);
    office.stores[0]
        .run("nix-store", &["--repair-path", &path])
        .succeeds();
    office.await_status(0, |status| status.offer.damaged.is_empty());

    // Node 1 has checked the path by now.
    (0..2).for_each(|owner| damage(&office, owner, &path));
    assert!(matches!(office.nodes[2].read(&path), Served::Absent));
    office.await_status(1, |status| status.offer.damaged.len() == 1);
}

#[test]
fn a_large_nar_comes_from_two_stores_and_outlasts_the_sleep_of_one() {
    let office = Office::new(&[PATIENT; 3]);
    let contents = vec![7; 70 << 20];
    let url = office.await_offer(2, 2, &office.install(&[0, 1], "large", &contents));
    let address = office.nodes[2].address();
    let mut client = office.nodes[2]
        .place()
        .enter(|| Connection::open(address).unwrap());
    // One owner may still be checking the NAR when the other has sent all of it.
    program::soon("both stores to send", || {
        let before = [0, 1].map(|owner| office.status(owner).served_bytes);
        client.download(&url).unwrap();
        (0..2)
            .all(|owner| office.status(owner).served_bytes > before[owner])
            .then_some(())
    });
    client
        .send_raw(format!("GET {url} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())
        .unwrap();
    assert_eq!(client.read_head().unwrap().status, 200);
    office.nodes[0].freeze();
    assert!(client.read_body(contents.len() + 112).unwrap()[96..].starts_with(&contents));
}

#[test]
fn a_copy_is_kept_on_request_and_the_upload_limit_holds() {
    let office = Office::new(&[
        &format!("{PATIENT}upload-rate-max = \"1 MiB\""),
        &format!("keep-copies = true\n{PATIENT}"),
    ]);
    let path = office.install(&[0], "tool-1.0", &noise(2 << 20));
    office.await_offer(1, 1, &path);
    let started = std::time::Instant::now();
    whole(&office, 1, &path);
    assert!(started.elapsed().as_secs() >= 1);
    assert_eq!(
        office.nodes[1].cli().run(&["ls", "main"]).stdout.trim(),
        path
    );
}

#[test]
fn a_push_and_a_download_take_chunks_from_an_older_build() {
    let open = format!("{PATIENT}[http]\nlisten = \"0.0.0.0:0\"");
    let mut office = Office::new(&[
        &open,
        PATIENT,
        &format!("exclude = [\"tool-*\"]\n{PATIENT}"),
    ]);
    let mut contents = noise(4 << 20);
    office.install(&[0, 1, 2], "tool-1.0", &contents);
    (0..2).for_each(|node| office.await_status(node, |status| status.offer.paths == 1));
    contents[2 << 20] ^= 1;
    let builder = NixClient::empty();
    let path = builder.add_file("tool-1.1", &contents);

    let endpoint = format!(
        "http://{}:{}",
        office.nodes.network().address(0),
        office.nodes[0].address().port()
    );
    let mut push =
        office.nodes[0]
            .cli()
            .command(&["push", "main", &path, "--endpoint", &endpoint, "--store"]);
    program::run(push.arg(builder.physical("/"))).succeeds();
    assert!(
        office.nodes[0]
            .metric("attic_node_push_received_bytes_total")
            .unwrap()
            < 1e6
    );

    for (node, sources, reuses) in [(1, 1, true), (2, 2, false)] {
        office.await_offer(node, sources, &path);
        whole(&office, node, &path);
        let received = office.nodes[node]
            .metric("attic_node_mesh_bulk_received_bytes")
            .unwrap();
        assert_eq!(
            received < 1e6,
            reuses,
            "node {node} received {received} bytes"
        );
    }
}
