//! Rebuilds a cluster that has lost all members, from the cluster key and the bucket. The keepers' journals there have
//! the members' logs, and the logs have the caches' owner keys in escrow.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::{JournalEntry, LogRestorer, parse_entry_key};
use attic_p2p::log::LogStore;
use attic_p2p::membership::genesis::{ClusterGenesis, ClusterKey};
use attic_p2p::membership::revocation::RevocationSubject;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::signed::StatementSigner;
use attic_store::bucket::Bucket;
use futures::{StreamExt, stream};

use crate::api::ErrorKind;
use crate::api::cluster::{RebuiltCache, RestoreFromBucketReply, RestoreFromBucketRequest};
use crate::api::failure::Failure;
use crate::bucket::client::ClusterBucketClient;
use crate::bucket::clock::unix_time;
use crate::bucket::{REQUESTS_MAX, keys, list_journals, read_journal_entry};
use crate::cluster::files::ClusterFiles;
use crate::cluster::membership::members::founder;
use crate::cluster::start::StartReason;
use crate::directory::log::LogFiles;
use crate::jobs::bucket::check::{bucket_failure, no_bucket};
use crate::jobs::bucket::journal::{GENESIS_PREFIX, genesis_key};
use crate::jobs::bucket::journal_logs::{decode, save_positions};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::cluster::join_state::CacheNameChanges;
use crate::service::members::cache_names::adopt_caches;
use crate::service::members::former_id::renew_id;
use crate::service::members::membership::{require_no_cluster, start};
use crate::service::members::progress::ProgressStep;
use crate::sys::task::blocking;

/// Makes this node the first member of the cluster that the bucket's journals describe.
pub(crate) async fn rebuild(
    services: &Arc<Services>,
    request: RestoreFromBucketRequest,
) -> Result<RestoreFromBucketReply, Failure> {
    let key = request.cluster_key.trim().parse::<ClusterKey>();
    let key = key.map_err(|_| Failure::bad_request("this is not the key of a cluster"))?;
    let (remote, name) = services.local.bucket.get().cloned().ok_or_else(no_bucket)?;
    let _membership = services.membership.preempt().await;
    require_no_cluster(services)?;
    let genesis = find_genesis(&*remote, &name, &key, request.cluster.as_deref()).await?;
    let id = genesis.cluster_id();
    let progress = &services.membership.progress;
    let bucket = ClusterBucketClient::new(remote, format!("{id}/"));
    let step = progress.begin("Reading the journals");
    let JournalContents {
        restore,
        written,
        damaged,
        ends,
    } = read_journals(&bucket, &genesis, step).await?;
    let _step = progress.begin("Restoring the logs and indexing the packs");
    let files = ClusterFiles::new(&services.local.data);
    services
        .blocking(move |services| renew_id(&services.local, id))
        .await?;
    let identity = services.local.identity();
    let credentials = founder(&identity, genesis, key.clone());
    // The node is in no cluster until `save_as_founder`, so a rebuild that fails before that can be run again.
    let restored = blocking(move || -> Result<_, Failure> {
        files.remove_logs()?;
        let me = identity.node_id();
        let escrowed = restore.escrowed_keys(&key);
        let mut log = LogFiles::open(&files.log_dir(), me).map_err(Failure::internal)?;
        let restored = restore.write(&mut log).map_err(Failure::internal)?;
        log.sync().map_err(Failure::internal)?;
        drop(log);
        files.save_escrowed_keys(&escrowed)?;
        save_positions(&files, &ends).map_err(Failure::internal)?;
        files.save_as_founder(&credentials)?;
        files.restore_owned_keys(id)?;
        Ok((restored, credentials))
    });
    let (restored, credentials) = restored.await?;
    let cluster = start(services, credentials, StartReason::Rebuilt).await?;
    // Creates the cluster's caches on this node. A local cache with the name of one of them is renamed or dropped.
    let CacheNameChanges { renamed, dropped } = adopt_caches(services, &cluster).await?;
    if let Some(shared) = &cluster.context.bucket {
        let indexed = shared.index_all_packs().await;
        indexed.map_err(|error| bucket_failure(&error))?;
    }
    let rebuilt = Arc::clone(&cluster);
    let caches = services.blocking(move |services| {
        rebuilt.member.provenance.trust_written(written);
        rebuilt_caches(services, &rebuilt)
    });
    let caches = caches.await;
    Ok(RestoreFromBucketReply {
        cluster: id,
        name: cluster.name.clone(),
        logs: restored.logs as u64,
        refused: restored.refused as u64 + damaged,
        left_out: restored.after_gap as u64,
        unopened: cluster.context.view.count_unopened_caches(),
        renamed,
        dropped,
        caches,
    })
}

/// Finds the genesis of the cluster that `key` has founded. `requested` chooses among several.
async fn find_genesis(
    remote: &dyn Bucket,
    name: &str,
    key: &ClusterKey,
    requested: Option<&str>,
) -> Result<ClusterGenesis, Failure> {
    let mut found = Vec::new();
    let listed = keys(remote, GENESIS_PREFIX).await;
    for object_key in listed.map_err(|error| bucket_failure(&error))? {
        let bytes = remote.get(&object_key, GENESIS_LEN_MAX).await;
        let bytes = bytes.map_err(|error| bucket_failure(&error))?;
        let genesis = ClusterGenesis::decode(&bytes).ok();
        let is_match = |genesis: &ClusterGenesis| {
            let id = genesis.cluster_id();
            genesis.cluster_key == key.public()
                && genesis_key(&id) == object_key
                && requested.is_none_or(|requested| requested == id.to_string())
        };
        found.extend(genesis.filter(is_match));
    }
    if found.len() > 1 {
        let ids = found.iter().map(|one| one.cluster_id().to_string());
        let ids = ids.collect::<Vec<_>>().join(", ");
        let message = format!("this key founded several clusters in {name}: choose one of {ids}");
        return Err(Failure::bad_request(message));
    }
    let none = format!("{name} has no cluster that this key founded");
    found.pop().ok_or(Failure::new(ErrorKind::NotFound, none))
}

/// What the journals of all keepers contain.
struct JournalContents {
    restore: LogRestorer,
    /// The records whose NARs keepers wrote into the bucket.
    written: Vec<RecordId>,
    damaged: u64,
    /// The key of each keeper's last entry.
    ends: BTreeMap<NodeId, String>,
}

async fn read_journals(
    bucket: &ClusterBucketClient,
    genesis: &ClusterGenesis,
    step: ProgressStep<'_>,
) -> Result<JournalContents, Failure> {
    let cluster = genesis.cluster_id();
    let listed = list_journals(bucket).await;
    let listed = listed.map_err(|error| bucket_failure(&error))?;
    let total = listed.len() as u64;
    let ends = listed
        .iter()
        .filter_map(|object| Some((parse_entry_key(&object.key)?.0, object.key.clone())))
        .collect();
    let mut reads = stream::iter(listed)
        .filter_map(|object| {
            ready(parse_entry_key(&object.key).map(|(keeper, _)| (keeper, object)))
        })
        .map(|(keeper, object)| async move {
            let entry = read_journal_entry(bucket, &cluster, &keeper, &object.key).await;
            (entry, unix_time(object.modified))
        })
        .buffered(REQUESTS_MAX);
    let mut entries = Vec::new();
    let mut damaged = 0;
    while let Some((entry, written_at)) = reads.next().await {
        match entry.map_err(|error| bucket_failure(&error))? {
            Some(entry) => entries.push((entry, written_at)),
            None => damaged += 1,
        }
        step.set_progress(entries.len() as u64 + damaged, total);
    }
    // A thief may have continued the journal of a revoked keeper.
    let revoked_at = revocation_times(entries.iter().map(|(entry, _)| entry), genesis);
    entries.retain(|(entry, written_at)| {
        revoked_at
            .get(&entry.keeper)
            .is_none_or(|at| written_at < at)
    });
    let mut restore = LogRestorer::new(cluster);
    let mut written = Vec::new();
    for (entry, _) in entries {
        written.extend(entry.references.iter().map(|reference| reference.dot));
        for segment in entry.segments {
            restore.add(segment.into());
        }
    }
    Ok(JournalContents {
        restore,
        written,
        damaged,
        ends,
    })
}

/// Returns when each member was first revoked, according to the logs in `entries`.
fn revocation_times<'a>(
    entries: impl Iterator<Item = &'a JournalEntry>,
    genesis: &ClusterGenesis,
) -> BTreeMap<NodeId, UnixTime> {
    let mut times = BTreeMap::new();
    for segment in entries.flat_map(|entry| decode(entry.segments.clone())) {
        for entry in segment.entries() {
            if let Record::Revoke(signed) = entry.record.decode()
                && let Ok(revocation) = signed.check(genesis)
                && let RevocationSubject::Node(node) = revocation.subject
            {
                let first = times.entry(node).or_insert(revocation.at);
                *first = revocation.at.min(*first);
            }
        }
    }
    times
}

/// Describes each restored cache. A path is `lost` if the logs have its record, but the bucket does not have its NAR.
fn rebuilt_caches(services: &Services, cluster: &Cluster) -> Vec<RebuiltCache> {
    let mut rebuilt = Vec::new();
    let view = &cluster.context.view;
    for cache in services.local.caches.snapshot().values() {
        let Some(id) = cache.settings.shared_as else {
            continue;
        };
        let mut paths = 0;
        let mut lost = 0;
        for record in view.hashes(id).filter_map(|hash| view.path(id, &hash)) {
            match &cluster.context.bucket {
                Some(bucket) if bucket.has(&record.manifest) => paths += 1,
                _ => lost += 1,
            }
        }
        rebuilt.push(RebuiltCache {
            name: cache.name.clone(),
            public_key: cache.view().public_key,
            substituter: services.substituter(&cache.name),
            paths,
            lost,
        });
    }
    rebuilt
}

/// A genesis is a few hundred bytes.
const GENESIS_LEN_MAX: u64 = 64 << 10;
