//! Requests from a member without read access. Uses full nodes on loopback.

use attic_p2p::ids::CacheId;
use attic_p2p::record::NarTag;
use attic_store::StorePathHash;
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::{KeepPathsRequest, PeerQuery, PeerReply};
use crate::tests::member::founder_reader_outsider;
use crate::tests::world::{generous_deadline, noise, until};

/// Requests that the receiver fetches and keeps the path `hash`, with this NAR.
pub(super) fn keep_query(
    cache: CacheId,
    hash: StorePathHash,
    announced: &AnnouncedNar,
) -> PeerQuery {
    let nar = NarTag::of(&announced.nar);
    PeerQuery::Keep(KeepPathsRequest {
        cache,
        versions: vec![PathVersion { hash, nar }],
        is_handover: false,
        frontiers: Vec::new(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn private_paths_look_absent_to_outsiders() {
    let ([founder, reader, outsider], cache) = founder_reader_outsider().await;
    let (present, secret) = founder.publish("vault", 1, noise("secret", 50_000)).await;
    let absent = StorePathHash::from_bytes([9; 20]);
    let paths = |hash| PeerQuery::Paths {
        cache,
        hashes: vec![hash],
    };
    let fetch_query = |hash| keep_query(cache, hash, &secret);
    let reply = reader.send_query(&founder, paths(present)).await;
    let Some(PeerReply::Paths(reply)) = PeerReply::decode(&reply) else {
        panic!("no answer");
    };
    assert!(reply[0].is_some(), "readers are answered");
    for query in [&paths as &dyn Fn(StorePathHash) -> PeerQuery, &fetch_query] {
        let of_present = outsider.send_query(&founder, query(present)).await;
        let of_absent = outsider.send_query(&founder, query(absent)).await;
        assert_eq!(of_present, of_absent);
    }
    let elsewhere = PeerQuery::Paths {
        cache: CacheId::from_bytes([9; 16]),
        hashes: vec![absent],
    };
    let of_no_cache = outsider.send_query(&founder, elsewhere).await;
    assert_eq!(
        outsider.send_query(&founder, paths(present)).await,
        of_no_cache
    );
    let known = outsider.cluster().context.view.caches();
    assert!(known.iter().all(|(id, ..)| *id != cache));
}

#[tokio::test(flavor = "multi_thread")]
async fn knowing_a_hash_grants_no_access() {
    let ([founder, reader, outsider], _) = founder_reader_outsider().await;
    let (_, secret) = founder.publish("vault", 1, noise("secret", 3 << 20)).await;
    let (_, open) = founder.publish("main", 2, noise("open", 3 << 20)).await;
    assert!(
        outsider
            .can_fetch(&founder, &open, generous_deadline())
            .await
    );
    assert!(outsider.is_refused(&founder, &secret).await);
    let as_if_open = AnnouncedNar {
        cache: open.cache,
        ..secret.clone()
    };
    assert!(outsider.is_refused(&founder, &as_if_open).await);
    assert!(
        reader
            .can_fetch(&founder, &secret, generous_deadline())
            .await
    );
    // The reader refuses the outsider too.
    let stored = reader.services.local.store.nar(&secret.nar);
    assert!(stored.unwrap().is_some());
    assert!(outsider.is_refused(&reader, &secret).await);
    // A NAR that is also in a public cache is readable.
    let (_, public) = founder.publish("main", 3, noise("secret", 3 << 20)).await;
    assert_eq!(public, as_if_open);
    assert!(
        outsider
            .can_fetch(&founder, &public, generous_deadline())
            .await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_readers_are_queried_for_a_private_path() {
    let ([founder, reader, outsider], vault) = founder_reader_outsider().await;
    let (secret, _) = founder.publish("vault", 1, noise("secret", 10_000)).await;
    let own = json!({ "name": "own", "settings": { "public": false, "shared": false } });
    reader.post("/caches", own).await;
    let (at_home, _) = reader.publish("own", 4, noise("at home", 10_000)).await;
    let main = reader.cache_id("main");
    let cluster = reader.cluster();
    until("the reader knows the path", || {
        cluster.context.view.is_announced(vault, &secret)
    })
    .await;
    let nowhere = StorePathHash::from_bytes([9; 20]);
    let one = founder.cluster().context.me;
    let other = outsider.cluster().context.me;
    let context = cluster.context.clone();
    let queried = spawn_blocking(move || {
        let of = |cache, hash| context.audience((cache, hash), vec![one, other]);
        [
            of(main, nowhere),
            of(vault, nowhere),
            of(vault, secret),
            of(main, secret),
            of(main, at_home),
        ]
    });
    let expected = [vec![one, other], vec![one], vec![one], vec![one], vec![]];
    assert_eq!(queried.await.unwrap(), expected);
}
