//! The cluster key recovers private caches after all nodes are lost, and paths are not
//! reported durable until that holds. Uses full nodes on loopback and an in-memory bucket.

use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::private::EpochKey;
use attic_p2p::record::{CacheConfig, CacheGenesis, Record};
use attic_p2p::signed::Signed;
use attic_store::bucket::memory::MemoryBucket;
use attic_store::{SecretKey, StoreDir};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::cluster::caches::steps::ApplyStep;
use crate::tests::bucket::{TestKeeper, fetch};
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

const VAULT: &str = "geheimfach-7q";

#[tokio::test(flavor = "multi_thread")]
async fn a_private_cache_comes_back_with_the_clusters_key() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let create = json!({ "name": VAULT, "settings": { "public": false } });
    keeper.member.post("/caches", create).await;
    let secret = noise("secret", 300_000);
    let (path, announced) = keeper.member.publish(VAULT, 200, secret).await;
    keeper.until_durable_in(VAULT, path).await;
    let cluster = keeper.member.cluster();
    let vault = keeper.member.cache(VAULT);
    let id = vault.settings.shared_as.unwrap();
    let record = cluster.context.view.path(id, &path);
    assert!(record.is_some());

    let seed = cluster
        .context
        .members
        .files
        .owner_seed(&id)
        .unwrap()
        .unwrap();
    let reading = EpochKey::derive(&seed, 1).unwrap();
    let hash = path.to_string();
    let signing = vault.secret.as_ref().unwrap().to_text();
    let (_, signing) = signing.split_once(':').unwrap();
    let secrets: [(&str, &[u8]); 6] = [
        ("the name of the cache", VAULT.as_bytes()),
        ("the hash of the path", path.as_bytes()),
        ("the hash of the path", hash.as_bytes()),
        ("the owner's key", &seed),
        ("the readers' key", reading.key().as_bytes()),
        // The other half is the public key.
        ("the signing key", &signing.as_bytes()[..40]),
    ];
    for (key, object) in keeper.objects() {
        for (what, secret) in secrets {
            let is_there = object.windows(secret.len()).any(|part| part == secret);
            assert!(!is_there, "{what} lies open in {key}");
        }
    }

    let trusted = vault.public_key();
    drop((cluster, vault));
    let (rebuilt, reply) = keeper.lose_all_nodes().rebuild().await;
    assert_eq!(reply["unopened"], 0, "{reply}");
    let member = &rebuilt.member;
    assert_eq!(member.cluster().context.view.path(id, &path), record);
    fetch(member, &announced).await.unwrap();

    // The cache keeps its key and its access control.
    let vault = member.cache(VAULT);
    assert_eq!(vault.secret.as_ref().map(SecretKey::public), trusted);
    let (later, _) = member.publish(VAULT, 201, noise("later", 50_000)).await;
    rebuilt.until_durable_in(VAULT, later).await;
    let reader = TestMember::start().await;
    let outsider = TestMember::start().await;
    member.admit(&reader, "*", &[]).await;
    member.admit(&outsider, "main", &[]).await;
    reader.until_known(id, &path).await;
    reader.until_known(id, &later).await;
    assert!(outsider.shared(&id).is_none());
    assert!(outsider.cluster().context.view.path(id, &path).is_none());
}

/// For a cache created by an older version, the bucket has the paths but no key to decrypt them.
/// This is reported until the creating node is upgraded.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_without_an_escrowed_key_is_not_durable() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let seed = [7; 32];
    let caches = &keeper.member.services.local.caches;
    let owner = Identity::from_seed(seed);
    let name = VAULT.parse().unwrap();
    let signing = SecretKey::generate("vault-1", [5; 32]).unwrap();
    let config = CacheConfig {
        version: 1,
        public_keys: vec![signing.public()],
        priority: 40,
        public: false,
        store_dir: StoreDir::default(),
        ..CacheConfig::new(CacheGenesis {
            name,
            owner: owner.node_id(),
            nonce: [3; 16],
        })
    };
    let id = config.genesis.cache_id();
    let cluster = keeper.member.cluster();
    let context = cluster.context.clone();
    let founded = spawn_blocking(move || {
        let keys = &context.reader_keys;
        keys.init(id, &seed).unwrap();
        let config = Record::Cache(Signed::new(config, &owner));
        let sealed = keys.seal(id, &[config]).unwrap();
        context.log.append(sealed).detach();
    });
    founded.await.unwrap();
    until("the cache is here", || caches.find_shared(&id).is_some()).await;
    let vault = caches.find_shared(&id).unwrap();
    caches.install_key(&vault.name, signing).unwrap();
    let contents = noise("one", 100_000);
    let (path, _) = keeper.member.publish(VAULT, 1, contents).await;
    until("the bucket has the path", || {
        cluster.context.view.is_durable(id, path)
    })
    .await;
    let refused = keeper.is_durable(VAULT, path, 0).await.unwrap_err();
    assert!(refused.contains("`cluster rebuild`"), "{refused}");

    let files = cluster.context.members.files.clone();
    let applier = Arc::clone(&cluster.member.applier);
    let started = spawn_blocking(move || {
        files.write_owner_seed(&id, &seed).unwrap();
        applier.run_steps(&[ApplyStep::Grants]).unwrap();
    });
    started.await.unwrap();
    // The key reaches the journal with the next write.
    let contents = noise("two", 1000);
    keeper.member.publish(VAULT, 2, contents).await;
    keeper.until_durable_in(VAULT, path).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_keeps_the_expiry_times_of_keys() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let member = &keeper.member;
    let (path, _) = member.publish("main", 1, noise("one", 5000)).await;
    keeper.until_durable_in("main", path).await;
    let first = member.cache("main").secret.clone().unwrap();
    member.post("/caches/main/key/rotate", json!({})).await;
    let for_a_day = json!({ "keep_old_seconds": 86_400 });
    member.post("/caches/main/key/rotate", for_a_day).await;
    let retire = json!({ "key": first.public().to_string() });
    let before = member.post("/caches/main/key/retire", retire).await;
    assert_eq!(before["retiring_keys"].as_array().unwrap().len(), 1);

    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    let after = serde_json::to_value(rebuilt.member.cache("main").view()).unwrap();
    for field in ["public_key", "old_public_keys", "retiring_keys"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    let import = json!({ "secret_key": first.to_text() });
    let imported = rebuilt.member.try_post("/caches/main/key/import", import);
    let refusal = imported.await.unwrap_err();
    assert!(refusal.contains("has ended"), "{refusal}");
}
