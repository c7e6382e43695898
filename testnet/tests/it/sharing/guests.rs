//! Containers and virtual machines that use the node of their host.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testnet::http::Request;
use testnet::nix::NixClient;
use testnet::program::until;
use testnet::sharing::SharingCluster;

use super::{LONG_DEADLINE, noise};

fn open_config() -> String {
    format!("exclude = [\"*-secret-*\"]\n{LONG_DEADLINE}[http]\nallowed-hosts = [\"{HOST}\"]")
}

/// A Nix with an empty store, which uses the first node.
fn guest_of(sharing: &SharingCluster) -> NixClient {
    let port = sharing.nodes[0].address().port();
    let nix = NixClient::empty().trusting(&sharing.key.public);
    nix.substituter(&format!("http://{HOST}:{port}/main"))
        .on_host_of(&sharing.nodes[0])
}

fn narinfo_for_guest(sharing: &SharingCluster, path: &str) -> Request {
    let port = sharing.nodes[0].address().port();
    Request::narinfo("main", path).header("Host", &format!("{HOST}:{port}"))
}

fn status_for_guest(sharing: &SharingCluster, path: &str) -> u16 {
    sharing.nodes[0]
        .send(narinfo_for_guest(sharing, path))
        .status
}

#[test]
fn a_guest_gets_what_its_host_offers_and_nothing_else() {
    let sharing = SharingCluster::unjoined(&[&open_config()]);
    let node = &sharing.nodes[0];
    let unsigned = sharing.stores[0].add_file("unsigned", b"a");
    let excluded = sharing.install(&[0], "deploy-secret-1", b"b");
    let contents = noise(2 << 20);
    let offered = sharing.install(&[0], "tool-1.0", &contents);
    until("the offer", || status_for_guest(&sharing, &offered) == 200);

    let guest = guest_of(&sharing);
    guest.realise(&[&offered]).succeeds();
    assert!(guest.read(&offered) == contents);
    assert_eq!(node.pack_bytes(), 0);
    for path in [&unsigned, &excluded] {
        assert_eq!(status_for_guest(&sharing, path), 404, "{path}");
    }

    assert_eq!(node.narinfo("main", &offered).status, 404);
    let as_pusher = node.send_as_admin(narinfo_for_guest(&sharing, &offered));
    assert_eq!(as_pusher.status, 404, "`nix copy` would not upload it");
    node.run_ok(&["share", "pause"]);
    assert_eq!(status_for_guest(&sharing, &offered), 404);
}

#[test]
fn a_path_that_is_damaged_on_the_host_comes_from_a_colleague() {
    let sharing = SharingCluster::new(&[&open_config(), LONG_DEADLINE]);
    let contents = noise(3 << 20);
    let path = sharing.install(&[0, 1], "tool-1.0", &contents);
    sharing.await_offer(0, 1, &path);
    sharing.await_offer(1, 1, &path);
    guest_of(&sharing).realise(&[&path]).succeeds();
    assert_eq!(sharing.status(1).served_bytes, 0);

    let file = File::options()
        .write(true)
        .open(sharing.stores[0].physical_path(&path));
    file.unwrap().write_all_at(b"decay", 2 << 20).unwrap();
    let guest = guest_of(&sharing);
    guest.realise(&[&path]).succeeds();
    assert!(guest.read(&path) == contents);
    sharing.await_status(0, |status| status.offer.damaged.len() == 1);
}

/// curl resolves every name below `localhost` by itself.
const HOST: &str = "host.localhost";
