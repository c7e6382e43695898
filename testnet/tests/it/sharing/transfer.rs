//! NARs on their way from a member's store, and chunks from a node's own.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testnet::http::Request;
use testnet::nix::NixClient;
use testnet::office::Office;
use testnet::program::{self, until};
use testnet::served::Served;

use super::{PATIENT, noise};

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
    let nar = office.nodes[1].read_whole(&path);
    office.await_status(1, |status| status.taken_bytes >> 20 == 2);
    office.await_status(0, |status| status.served_bytes == nar.len() as u64);
    assert_eq!([0, 1].map(|node| office.nodes[node].pack_bytes()), packs);
    assert_eq!(
        office.look_up(0, "main", &path),
        None,
        "a node offers its store to its own Nix"
    );

    office.nodes[1].stop();
    office.nodes[1].start_again();
    office.nodes.wait_connected(&[0, 1]);
    let part = office.nodes[1].send(Request::get(&url).header("Range", "bytes=500000-1199999"));
    assert!(part.status == 206 && part.body == nar[500_000..1_200_000]);

    office.stores[0].run_ok("nix-store", &["--delete", &path]);
    assert_eq!(office.nodes[1].get(&url).status, 404);
    assert_eq!(office.status(0).offer.damaged, []);
}

#[test]
fn damage_is_refused_named_and_repaired_from_another_store() {
    let office = Office::new(&[PATIENT; 3]);
    let contents = noise(3 << 20);
    let path = office.install(&[0, 1], "tool-1.0", &contents);
    office.await_offer(2, 2, &path);
    damage(&office, 0, &path);
    office.nodes[2].read_whole(&path);
    office.await_status(0, |status| status.offer.damaged.len() == 1);
    assert_eq!(office.status(0).served_bytes, 0);
    let status = office.nodes[0].run(&["status"]).stdout;
    assert!(
        status.contains(&path) && status.contains("--repair-path"),
        "{status}"
    );

    office.await_offer(0, 1, &path);
    office.stores[0].run_ok("nix-store", &["--repair-path", &path]);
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
    let mut client = office.nodes[2].connect();
    // One owner may still be checking the NAR when the other has sent all of it.
    until("both stores to send", || {
        let before = [0, 1].map(|owner| office.status(owner).served_bytes);
        client.download(&url);
        (0..2).all(|owner| office.status(owner).served_bytes > before[owner])
    });
    client.begin_download(&url);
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
    office.nodes[1].read_whole(&path);
    assert!(started.elapsed().as_secs() >= 1);
    until("the copy to be stored", || {
        office.nodes[1].run(&["ls", "main"]).stdout.trim() == path
    });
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
    let received = office.nodes[0].metric("attic_node_push_received_bytes_total");
    assert!(received.unwrap() < 1e6);

    for (node, sources, reuses) in [(1, 1, true), (2, 2, false)] {
        office.await_offer(node, sources, &path);
        office.nodes[node].read_whole(&path);
        let received = office.nodes[node].mesh_metric("bulk_received_bytes");
        assert_eq!(received < 1e6, reuses, "node {node}: {received} bytes");
    }
}
