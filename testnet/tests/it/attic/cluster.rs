//! An attic token grants the same access on every node that has the key.

use testnet::attic::{AtticError, CacheConfig, CreateCacheRequest};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::jwt::{AtticTokenClaims, RsaKeyFormat, TokenSigningKey};
use testnet::program::until;

use super::{assert_fetches, assert_refused, config_accepting, path, realise, use_cache, user};

/// Nix reads a path pushed with attic's protocol from another node with the same token. Another
/// tenant's token is refused.
#[test]
fn a_private_path_is_read_from_another_node_with_the_same_token() {
    let key = TokenSigningKey::rs256(RsaKeyFormat::Private);
    let cluster = ProcessCluster::joined_with_config(2, &config_accepting(&[&key]));
    let rights = "r w cc cr cq cd";
    let [token, neighbour] = ["customer-a", "customer-b"]
        .map(|name| key.sign(&AtticTokenClaims::new(name).allow(&format!("{name}-*"), rights)));
    let here = user(&cluster[0], Some(&token));
    here.create("customer-a-1", &CreateCacheRequest::default())
        .expect("made");
    cluster.wait_writable(1, "customer-a-1");
    let path = path("privacy-attic");
    here.push("customer-a-1", &[&path]).expect("pushed");
    let status = |cache: &str, token: &str| {
        let request = Request::narinfo(cache, &path).token(token);
        cluster[1].send(request).status
    };
    until("the path to spread", || {
        status("customer-a-1", &token) == 200
    });

    let there = user(&cluster[1], Some(&token));
    use_cache(&there, &cluster[1], "customer-a-1");
    assert_fetches(&there, &cluster[1], &[&path]);
    let again = there.push("customer-a-1", &[&path]).expect("asked");
    assert_eq!((again.uploaded.len(), again.already_cached), (0, 1));

    let stranger = user(&cluster[1], Some(&neighbour));
    for cache in ["customer-a-1", "customer-a-2"] {
        assert_refused(stranger.info(cache), 401, "Unauthorized");
        assert_refused(stranger.push(cache, &[&path]), 401, "Unauthorized");
        assert_eq!(status(cache, &neighbour), 404);
    }
    // An authorized user's configuration with an unauthorized token.
    let other = user(&cluster[1], Some(&token));
    use_cache(&other, &cluster[1], "customer-a-1");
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
fn a_cluster_cache_is_managed_by_its_creator() {
    let key = TokenSigningKey::rs256(RsaKeyFormat::Private);
    let cluster = ProcessCluster::joined_with_config(2, &config_accepting(&[&key]));
    let token = key.sign(&AtticTokenClaims::all("root"));
    let [here, there] = [0, 1].map(|node| user(&cluster[node], Some(&token)));
    let visible = |is_public| CacheConfig {
        is_public: Some(is_public),
        ..CacheConfig::default()
    };
    for (cache, is_public) in [("closed", false), ("open", true)] {
        let create = CreateCacheRequest {
            is_public,
            ..CreateCacheRequest::default()
        };
        here.create(cache, &create).expect("made");
        cluster.wait_writable(1, cache);
        let change = visible(!is_public);
        assert_refused(there.configure(cache, change.clone()), 403, "AccessError");
        assert_refused(there.destroy(cache), 403, "AccessError");
        assert_refused(here.configure(cache, change), 409, "Conflict");
        here.destroy(cache).expect("destroyed");
        until("the other node to lose it", || {
            let output = there.info(cache);
            matches!(output, Err(AtticError::Refused { status: 404, .. }))
        });
    }
}
