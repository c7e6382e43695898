//! Stores behind links on which one piece takes over five seconds.

use std::thread;
use std::time::Duration;

use testnet::program::{self, until};
use testnet::proxy::FaultProxy;
use testnet::sharing::SharingCluster;
use testnet::static_cache::StaticCache;

use crate::sharing::{LONG_DEADLINE, damage, noise};

/// 0.5 Mbit/s.
const SLOW: Option<u64> = Some(62_500);

#[test]
fn a_slow_line_brings_each_piece_once_and_narinfos_meanwhile() {
    look_up_during_download(&[0, 1]);
}

#[test]
fn a_member_is_awaited_while_another_fills_the_line() {
    look_up_during_download(&[1]);
}

/// Node 2 asks node 0 for a narinfo while it downloads from `senders`.
fn look_up_during_download(senders: &[usize]) {
    let mut sharing = SharingCluster::unjoined(&[""; 3]);
    // The line's queue holds only one offloaded packet of 64 KiB, so one sender would shut out the other.
    for sharer in 0..2 {
        let mut ip = sharing.nodes[sharer].netns().command("ip");
        program::run(ip.args(["link", "set", "eth0", "gso_max_segs", "1"])).succeeds();
    }
    sharing.nodes = sharing.nodes.join_all();
    let small = sharing.install(&[0], "small", b"x");
    let path = sharing.install(senders, "tool", &noise(1200 << 10));
    sharing.await_offer(2, 2, &path);
    sharing.await_offer(2, 2, &small);
    sharing.nodes.network().limit(2, SLOW);
    let nar = thread::scope(|scope| {
        let download = scope.spawn(|| sharing.nodes[2].read_complete(&path));
        until("the download to end", || {
            assert!(sharing.look_up(2, "main", &small).is_some());
            download.is_finished()
        });
        download.join().unwrap()
    });
    let sent = sharing.status(0).served_bytes + sharing.status(1).served_bytes;
    assert_eq!(sent, nar.len() as u64);
}

#[test]
fn a_slow_store_is_left_for_a_faster_one() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 3]);
    let path = sharing.install(&[0, 1], "tool", &noise(4 << 20));
    sharing.await_offer(2, 2, &path);
    sharing.nodes.network().limit(0, SLOW);
    sharing.nodes[2].read_complete(&path);
    assert!(sharing.status(1).served_bytes >= 4 << 20);
}

#[test]
fn a_slow_store_is_left_for_an_upstream() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let path = sharing.install(&[0], "tool", &noise(2 << 20));
    let upstream = sharing.nodes[1]
        .netns()
        .enter(|| StaticCache::serve("unused-1"));
    let url = format!("file://{}?compression=none", upstream.directory().display());
    sharing.stores[0].copy_to(&url, &[&path]).succeeds();
    let keys = format!("public-keys = [{:?}]", sharing.key.public);
    // A near upstream could answer before the store, which would then send nothing.
    let far = sharing.nodes[1]
        .netns()
        .enter(|| FaultProxy::delaying(upstream.address(), Duration::from_secs(1)));
    let address = far.address();
    sharing.nodes[1].stop();
    sharing.nodes[1].configure(&format!(
        "{LONG_DEADLINE}[nix-store]\n{keys}\n[[upstream]]\nurl = \"http://{address}\"\n{keys}"
    ));
    sharing.nodes[1].start_again();
    sharing.await_offer(1, 1, &path);
    sharing.nodes.network().limit(0, SLOW);
    let nar = sharing.nodes[1].read_complete(&path);
    assert!((1..nar.len() as u64).contains(&sharing.status(0).served_bytes));
}

/// The NARs would take minutes, and are held back for one.
#[test]
fn a_slow_nar_begins_before_it_is_verified_unless_its_sharer_finds_damage() {
    program::use_long_timeout();
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let contents = noise(32 << 20);
    let paths = ["intact", "damaged"]
        .map(|name| sharing.install(&[0], name, &[&contents, name.as_bytes()].concat()));
    let [intact, damaged] = paths.each_ref().map(|path| sharing.await_offer(1, 1, path));
    damage(&sharing, 0, &paths[1]);
    sharing.nodes.network().limit(0, Some(250_000));
    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(sharing.nodes[1].get(&damaged).status, 404));
        let mut client = sharing.nodes[1].connect();
        client.begin_download(&intact);
        assert!(contents.starts_with(&client.read_body(2000).unwrap()[96..]));
    });
    let sharer = sharing.status(0);
    assert!(sharer.served_bytes < contents.len() as u64);
    assert_eq!(sharer.offer.damaged.len(), 1);
}
