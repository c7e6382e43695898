//! Tests that a member gains no access to a private NAR by announcing it in a cache that it may write.

use attic_p2p::copies::KeepReply;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{NarTag, PathRecord, Record};
use attic_store::StorePathHash;
use hyper::StatusCode;
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::cluster::provenance::{PeerAccessControl, PeerChunkAccess};
use crate::metrics::Origin;
use crate::tests::member::{TestMember, with_writing_outsider};
use crate::tests::private::keep_query;
use crate::tests::world::{noise, path_info, until};

impl TestMember {
    fn node(&self) -> NodeId {
        self.cluster().context.me
    }

    /// Makes a public cache of the cluster, and waits until the others have it.
    pub(super) async fn create_public_cache(&self, name: &str, others: &[&Self]) -> CacheId {
        let create = json!({ "name": name, "settings": { "public": true } });
        let created = self.post("/caches", create).await;
        assert_eq!(created["shared"], true);
        let id = self.cache_id(name);
        for other in others {
            until("it has the cache", || other.shared(&id).is_some()).await;
        }
        id
    }

    /// Announces a signed record for a NAR that this node never had.
    pub(super) async fn forge(&self, name: &str, number: u8, nar: &AnnouncedNar) -> StorePathHash {
        let hash = StorePathHash::from_bytes([number; 20]);
        let mut info = path_info(hash, nar.nar, nar.nar_size);
        let cache = self.cache(name);
        let fingerprint = info.fingerprint(&cache.settings.store_dir);
        let secret = cache.secret.as_ref().unwrap();
        info.add_signature(secret.sign(fingerprint.as_ref()));
        let (file_hash, file_size) = nar.file;
        let path = Record::Path(PathRecord {
            cache: cache.settings.shared_as.unwrap(),
            info,
            file_hash,
            file_size,
            manifest: nar.manifest,
            used_at: UnixTime(0),
            renews: Vec::new(),
            origin: Default::default(),
            seen_quarantine: None,
            pushers: Default::default(),
        });
        let records = vec![Record::Have(vec![NarTag::of(&nar.nar)]), path];
        self.append(records).await;
        hash
    }

    async fn access(&self, peer: &Self, announced: &AnnouncedNar) -> PeerChunkAccess {
        let cluster = self.cluster();
        let peer = peer.node();
        let object = announced.object();
        let access = spawn_blocking(move || cluster.member.provenance.access(peer, &object));
        access.await.unwrap()
    }

    /// Whether local chunks may be reused for this NAR.
    async fn may_reuse(&self, announced: &AnnouncedNar) -> bool {
        let cluster = self.cluster();
        let announced = announced.clone();
        let may_reuse = spawn_blocking(move || cluster.member.provenance.may_reuse(&announced));
        may_reuse.await.unwrap()
    }

    fn has_path(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let local = self.shared(&cache).unwrap();
        self.row(local.name.as_str(), hash).is_some()
    }

    /// Replicates a path to this node, as if `pusher` had requested it.
    async fn keep(&self, pusher: &Self, cache: CacheId, hash: StorePathHash) {
        let cluster = self.cluster();
        until("its own log to name it", || {
            cluster.context.view.member(cluster.context.me).is_some()
        })
        .await;
        assert_eq!(
            self.final_keep_reply(pusher, cache, hash).await,
            KeepReply::Promised
        );
        until("the path is kept", || self.has_path(cache, &hash)).await;
    }
}

/// A member with all the hashes of a private NAR announces it in its own cache. Holders must not
/// serve it to that member or to that cache's clients, even after a request to replicate the path.
#[tokio::test(flavor = "multi_thread")]
async fn a_forged_record_opens_no_private_nar() {
    let ([founder, reader, outsider], vault) = with_writing_outsider(&["den"]).await;
    let (path, secret) = founder.publish("vault", 1, noise("secret", 3 << 20)).await;
    reader.until_known(vault, &path).await;
    reader.keep(&founder, vault, path).await;

    let den = outsider
        .create_public_cache("den", &[&founder, &reader])
        .await;
    let forged = outsider.forge("den", 7, &secret).await;
    let lie = AnnouncedNar {
        cache: den,
        ..secret.clone()
    };
    for victim in [&founder, &reader] {
        victim.until_known(den, &forged).await;
        assert!(outsider.is_refused(victim, &lie).await);
        let fetch_query = keep_query(den, forged, &lie);
        let reply = PeerReply::decode(&outsider.send_query(victim, fetch_query).await);
        assert_eq!(
            reply,
            Some(PeerReply::Keep(vec![KeepReply::Working])),
            "it tries"
        );
        assert!(outsider.is_refused(victim, &lie).await, "while it tries");
        let response = victim.get_nar("den", &lie).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
        let downloads = &victim.services.resolver.downloads;
        until("the fetch has ended", || {
            downloads.stats(Origin::Peer).running == 0
        })
        .await;
        assert!(!victim.has_path(den, &forged));
        assert!(outsider.is_refused(victim, &lie).await, "afterwards");
        let paths = PeerQuery::Paths {
            cache: den,
            hashes: vec![forged],
        };
        let reply = PeerReply::decode(&outsider.send_query(victim, paths).await);
        assert_eq!(reply, Some(PeerReply::Paths(vec![None])));
        assert_eq!(
            victim.access(&outsider, &secret).await,
            PeerChunkAccess::Denied
        );
    }
    assert_eq!(
        reader.access(&founder, &secret).await,
        PeerChunkAccess::Full
    );
    assert_eq!(
        founder.access(&reader, &secret).await,
        PeerChunkAccess::Full
    );
}

/// If the member really has the bytes, they are fetched from it despite the local copy, and then belong to both caches.
#[tokio::test(flavor = "multi_thread")]
async fn supplying_the_bytes_allows_a_nar_in_another_cache() {
    let ([founder, _reader, outsider], _) = with_writing_outsider(&["den"]).await;
    founder.publish("vault", 1, noise("both", 3 << 20)).await;
    let den = outsider.create_public_cache("den", &[&founder]).await;
    let (path, own) = outsider.publish("den", 2, noise("both", 3 << 20)).await;
    founder.until_known(den, &path).await;
    assert!(!founder.may_reuse(&own).await);
    assert_eq!(
        founder.access(&outsider, &own).await,
        PeerChunkAccess::DownloadsOnly
    );
    founder.keep(&outsider, den, path).await;
    let traffic = founder
        .cluster()
        .context
        .exchange
        .traffic()
        .for_peer(&outsider.node());
    assert_eq!(traffic.received, own.file.1);
    assert_eq!(founder.access(&outsider, &own).await, PeerChunkAccess::Full);
    assert!(founder.may_reuse(&own).await, "to mend it");
}

/// Local chunks are reused only if the record's author could read them, and only for the announced
/// manifest: another manifest of the same NAR could name any chunks.
#[tokio::test(flavor = "multi_thread")]
async fn chunk_reuse_across_caches_needs_read_access() {
    let ([founder, reader, outsider], _) = with_writing_outsider(&["den"]).await;
    let (_, secret) = founder.publish("vault", 1, noise("shared", 300_000)).await;
    let den = outsider
        .create_public_cache("den", &[&founder, &reader])
        .await;
    let (path, own) = outsider.publish("den", 2, noise("own", 300_000)).await;
    let (public, open) = founder.publish("main", 3, noise("shared", 300_000)).await;
    let main = open.cache;
    reader.until_known(main, &public).await;
    reader.until_known(den, &path).await;
    let other_chunks = AnnouncedNar {
        manifest: own.manifest,
        ..open.clone()
    };
    let unannounced = AnnouncedNar {
        cache: den,
        ..secret
    };
    // The reader has the private cache but stores no paths yet.
    for (what, announced, expected) in [
        ("its author reads everything", &open, true),
        ("its author does not", &own, false),
        ("another manifest", &other_chunks, false),
        ("not announced", &unannounced, false),
    ] {
        assert_eq!(reader.may_reuse(announced).await, expected, "{what}");
    }
    // A node without private caches may reuse any chunk.
    assert!(outsider.may_reuse(&other_chunks).await);
}
