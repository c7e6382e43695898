//! An attic token grants the same access on every node that has the key.

use std::time::Duration;

use testnet::attic::{AtticError, CacheConfig, CreateCache};
use testnet::cluster::Cluster;
use testnet::http::Request;
use testnet::jwt::{Claims, RsaFile, TokenKey};
use testnet::program::{eventually, is_root};
use testnet::served::hash_part;

use super::{configure_nix, fetches, path, realise, refused, taking, user};

/// Nix reads a path pushed with attic's protocol from another node with the same token. Another
/// tenant's token is refused.
#[test]
fn c10_a_private_path_is_read_from_another_node_with_the_same_token() {
    if !is_root("c10 attic") {
        return;
    }
    let key = TokenKey::rs256(RsaFile::Private);
    let cluster = Cluster::joined_with_config(2, &taking(&[&key]));
    let rights = "r w cc cr cq cd";
    let [token, neighbour] = ["customer-a", "customer-b"]
        .map(|name| key.sign(&Claims::new(name).allow(&format!("{name}-*"), rights)));
    let here = user(&cluster[0], Some(&token));
    here.create("customer-a-1", &CreateCache::default())
        .expect("made");
    cluster.wait_writable(1, "customer-a-1");
    let path = path("c10-attic");
    here.push("customer-a-1", &[&path]).expect("pushed");
    let narinfo = format!("/customer-a-1/{}.narinfo", hash_part(&path));
    let status = |node: usize, target: &str, token: &str| {
        let request = Request::get(target).token(token);
        cluster[node].send(request).expect("an answer").status
    };
    eventually("the other node to hear of the path", HEARD_MAX, || {
        (status(1, &narinfo, &token) == 200).then_some(())
    });

    let there = user(&cluster[1], Some(&token));
    configure_nix(&there, &cluster[1]);
    there.use_cache("customer-a-1").expect("used");
    fetches(&there, &cluster[1], &[&path]);
    let again = there.push("customer-a-1", &[&path]).expect("asked");
    assert_eq!((again.uploaded.len(), again.already_cached), (0, 1));

    let stranger = user(&cluster[1], Some(&neighbour));
    for cache in ["customer-a-1", "customer-a-2"] {
        refused(stranger.info(cache), 401, "Unauthorized");
        refused(stranger.push(cache, &[&path]), 401, "Unauthorized");
        let narinfo = format!("/{cache}/{}.narinfo", hash_part(&path));
        assert_eq!(status(1, &narinfo, &neighbour), 404);
    }
    // An authorized user's configuration with an unauthorized token.
    let other = user(&cluster[1], Some(&token));
    configure_nix(&other, &cluster[1]);
    other.use_cache("customer-a-1").expect("used");
    let netrc = other.user_config().join("nix/netrc");
    let machine = std::fs::read_to_string(&netrc).expect("a netrc");
    std::fs::write(&netrc, machine.replace(&token, &neighbour)).expect("write netrc");
    let (nix, outcome) = realise(&other, &cluster[1], &[&path]);
    outcome.fails();
    assert!(!nix.has(&path));
}

/// Only the node that created a cluster cache can change or destroy it, for all nodes. Its
/// visibility is fixed.
#[test]
fn p1_a_cluster_cache_is_managed_by_its_creator() {
    if !is_root("p1 cluster") {
        return;
    }
    let key = TokenKey::rs256(RsaFile::Private);
    let cluster = Cluster::joined_with_config(2, &taking(&[&key]));
    let token = key.sign(&Claims::all("root"));
    let [here, there] = [0, 1].map(|node| user(&cluster[node], Some(&token)));
    let visible = |is_public| CacheConfig {
        is_public: Some(is_public),
        ..CacheConfig::default()
    };
    for (cache, is_public) in [("closed", false), ("open", true)] {
        let create = CreateCache {
            is_public,
            ..CreateCache::default()
        };
        here.create(cache, &create).expect("made");
        cluster.wait_writable(1, cache);
        let change = visible(!is_public);
        refused(there.configure(cache, change.clone()), 403, "AccessError");
        refused(there.destroy(cache), 403, "AccessError");
        refused(here.configure(cache, change), 409, "Conflict");
        here.destroy(cache).expect("destroyed");
        eventually("the other node to lose it", HEARD_MAX, || {
            let told = there.info(cache);
            matches!(told, Err(AtticError::Refused { status: 404, .. })).then_some(())
        });
    }
}

/// Maximum time for a push to become visible on another node.
pub(super) const HEARD_MAX: Duration = Duration::from_secs(30);
