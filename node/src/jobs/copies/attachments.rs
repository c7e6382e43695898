//! Copies attachments between members, so that they stay with their paths.
//!
//! A node fetches the attachments of the paths that it has promised. When it has evicted a path, or leaves, it offers
//! the attachments to other members until one confirms that it has them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{KeepReply, SearchGoal};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{Attachment, CopyPolicy};
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::caches::SharedCache;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::{HasLogWriter, PendingCommit};
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepAttachmentsRequest;
use crate::cluster::network::request::FetchBlob;
use crate::cluster::replica::change_error::{LogChangeError, log_failure};
use crate::directory::view::PathKey;
use crate::jobs::copies::requester::{begin_searches, run_searches};
use crate::sys::expiring_map::ExpiringSet;

/// Fetches attachments and hands them over. A fetch is either planned by this node, for a path that it keeps, or
/// requested by a member that is giving up its copy. Only bytes that match an announced record are stored.
pub(crate) struct AttachmentCopier {
    member: Arc<Member>,
    fetches: Semaphore,
    /// The paths for which `start_fetch` has a running task.
    planned: Mutex<BTreeSet<PathKey>>,
    /// Planned fetches queue here first, so that a member's request does not wait behind them at `fetches`.
    planned_fetches: Semaphore,
    /// The attachments that are being fetched on a member's request, each as its path and its key (name in the cache).
    requested: Mutex<BTreeSet<(PathKey, String)>>,
    /// The attachments whose fetch has failed. They are declined for a while, so the requester tries another member.
    failed: ExpiringSet<(PathKey, String)>,
}

/// An attachment that no member has taken over.
pub(crate) struct UntransferredAttachment {
    pub(crate) path: PathKey,
    pub(crate) key: String,
    pub(crate) is_in_transfer: bool,
}

impl AttachmentCopier {
    pub(crate) fn new(member: Arc<Member>) -> Self {
        Self {
            member,
            fetches: Semaphore::new(FETCHES_MAX),
            planned: Mutex::default(),
            planned_fetches: Semaphore::new(FETCHES_MAX),
            requested: Mutex::default(),
            failed: ExpiringSet::new(FAILED_TTL, REQUESTED_MAX),
        }
    }

    /// Announces the stored attachments of these paths, and returns the paths for which that has failed.
    pub(super) async fn announce(
        &self,
        id: CacheId,
        hashes: Vec<StorePathHash>,
    ) -> Vec<StorePathHash> {
        let Some(cache) = self.member.context.local.caches.find_shared(&id) else {
            return Vec::new();
        };
        self.member
            .blocking(move |member| {
                let mut commit = PendingCommit::default();
                let mut failed = Vec::new();
                for hash in hashes {
                    match log_failure(member.attachments.announce(&cache, &hash)) {
                        Some(appended) => commit.add(appended),
                        None => failed.push(hash),
                    }
                }
                // The caller examines these paths again, and would repeat the records if they were not written by then.
                log_failure(commit.wait());
                failed
            })
            .await
    }

    /// Fetches a path's attachments in the background. Returns false if too many fetches, or one for this path, exist.
    pub(super) fn start_fetch(self: &Arc<Self>, path: PathKey, records: Vec<Attachment>) -> bool {
        let mut planned = self.planned.lock();
        if planned.len() >= PLANNED_MAX || !planned.insert(path) {
            return false;
        }
        let copier = Arc::clone(self);
        self.member.context.tasks.spawn(async move {
            let _permit = copier.planned_fetches.acquire().await;
            if let Some(cache) = copier.member.context.local.caches.find_shared(&path.0) {
                let nodes = copier.member.blocking(move |member| sources(member, path));
                copier.fetch(&cache, records, &nodes.await).await;
            }
            copier.planned.lock().remove(&path);
        });
        true
    }

    /// Deletes the attachments that other members confirm having. Returns the paths whose attachments are still
    /// being fetched. The next periodic scan of all paths retries those that no member accepts.
    pub(super) async fn hand_over_and_delete(
        &self,
        id: CacheId,
        mut hashes: Vec<StorePathHash>,
    ) -> Result<Vec<StorePathHash>, LogChangeError> {
        let paths: Vec<PathKey> = hashes.iter().map(|hash| (id, *hash)).collect();
        let untaken = self.hand_over(&paths, SearchGoal::Evict).await?;
        hashes.retain(|hash| untaken.iter().all(|item| item.path != (id, *hash)));
        if let Some(cache) = self.member.context.local.caches.find_shared(&id) {
            let detach =
                move |member: &Member| member.context.local.store.detach(&cache.name, &hashes);
            self.member.blocking(detach).await?;
        }
        let in_transfer = untaken.iter().filter(|item| item.is_in_transfer);
        Ok(in_transfer.map(|item| item.path.1).collect())
    }

    /// Fetches one attachment for each key, which may have several `records`. Returns whether all were stored.
    async fn fetch(
        &self,
        cache: &SharedCache,
        mut records: Vec<Attachment>,
        sources: &[NodeId],
    ) -> bool {
        let _permit = self.fetches.acquire().await;
        for node in sources {
            let keys: BTreeSet<String> = records.iter().map(|record| record.key.clone()).collect();
            for key in keys {
                let request = FetchBlob {
                    cache: cache.id,
                    key: key.clone(),
                };
                let Ok(Some(bytes)) = self.member.context.call(*node, request).await else {
                    continue;
                };
                let Some(record) = records
                    .iter()
                    .find(|record| record.key == key && record.matches(&bytes))
                    .cloned()
                else {
                    continue;
                };
                let cache = cache.clone();
                let store = move |member: &Member| store_attachment(member, &cache, record, &bytes);
                if !self.member.blocking(store).await {
                    return false;
                }
                records.retain(|record| record.key != key);
            }
        }
        records.is_empty()
    }

    /// Requests that other members keep these paths' attachments, and returns those that none has confirmed. Each
    /// attachment gets a search, which tries members in turn until one has it.
    pub(crate) async fn hand_over(
        &self,
        paths: &[PathKey],
        reason: SearchGoal,
    ) -> Result<Vec<UntransferredAttachment>, LogChangeError> {
        let paths = paths.to_vec();
        let listed = self.member.blocking(move |member| offer(member, &paths));
        let offer = listed.await?;
        let mut untaken = offer.untaken;
        for (id, offered) in offer.by_cache {
            for batch in offered.chunks(OFFERED_PER_REQUEST) {
                let versions = batch.iter().map(|(version, _)| *version).collect();
                let searches = begin_searches(&self.member, id, versions, reason).await;
                let searches = run_searches(searches, batch, |node, items| {
                    let attachments = items.into_iter().map(|(version, key)| (version.hash, key));
                    let request = KeepAttachmentsRequest {
                        cache: id,
                        attachments: attachments.collect(),
                        is_parting: reason == SearchGoal::Leave,
                    };
                    self.request_takeover(node, request)
                });
                for ((version, key), search) in batch.iter().zip(searches.await) {
                    if search.successor().is_none() {
                        untaken.push(UntransferredAttachment {
                            path: (id, version.hash),
                            key: key.clone(),
                            is_in_transfer: search.has(KeepReply::Working),
                        });
                    }
                }
            }
        }
        Ok(untaken)
    }

    async fn request_takeover(
        &self,
        node: NodeId,
        request: KeepAttachmentsRequest,
    ) -> Vec<KeepReply> {
        let count = request.attachments.len();
        if let Ok(replies) = self.member.context.call(node, request).await
            && replies.len() == count
        {
            return replies;
        }
        vec![KeepReply::Declined; count]
    }

    /// Handles a member's request to take over attachments. It confirms those that are on disk with their records, and
    /// starts to fetch the others. This call blocks.
    pub(crate) fn reply_to_request(
        self: &Arc<Self>,
        from: NodeId,
        request: KeepAttachmentsRequest,
    ) -> Result<Vec<KeepReply>, LogChangeError> {
        let ClusterContext { local, view, .. } = &self.member.context;
        let mut replies = vec![KeepReply::Declined; request.attachments.len()];
        let Some(cache) = local.caches.find_shared(&request.cache) else {
            return Ok(replies);
        };
        if self.member.promises.is_leaving() || !view.may_read(from, cache.id) {
            return Ok(replies);
        }
        // A leaving member may have no other taker, so the path need not be here, unless this node takes no copies.
        let takes_any = request.is_parting && local.config.cluster.copies != CopyPolicy::Own;
        for (reply, (hash, key)) in replies.iter_mut().zip(request.attachments) {
            if takes_any || self.member.attachments.is_promised_here(&cache, &hash)? {
                *reply = self.take_over(from, &cache, hash, key)?;
            }
        }
        // The requester may delete its copy after this reply, so the records must be on disk.
        view.sync_logs()?;
        Ok(replies)
    }

    /// Replies `Promised` if the attachment is stored here. Otherwise it starts a fetch, and the requester polls.
    fn take_over(
        self: &Arc<Self>,
        from: NodeId,
        cache: &SharedCache,
        hash: StorePathHash,
        key: String,
    ) -> Result<KeepReply, LogChangeError> {
        let mut records = self.member.attachments.announced(cache, &hash)?;
        records.retain(|record| record.key == key);
        if records.is_empty() {
            // The record has not arrived yet, so the bytes could not be verified. The requester will try again.
            return Ok(KeepReply::Working);
        }
        let store = &self.member.context.local.store;
        let attached = store.attachments(&cache.name, &hash)?;
        let is_attached = attached.iter().any(|blob| blob.key == key);
        if is_attached && store.blob(&cache.name, &key)?.is_some() {
            return Ok(KeepReply::Promised);
        }
        let item = ((cache.id, hash), key);
        if self.failed.contains(&item) {
            return Ok(KeepReply::Declined);
        }
        let mut requested = self.requested.lock();
        if requested.len() < REQUESTED_MAX && requested.insert(item.clone()) {
            let copier = Arc::clone(self);
            let cache = cache.clone();
            self.member.context.tasks.spawn(async move {
                if !copier.fetch(&cache, records, &[from]).await {
                    copier.failed.insert(item.clone());
                }
                copier.requested.lock().remove(&item);
            });
        }
        Ok(KeepReply::Working)
    }
}

/// Returns the connected members that may read a path's cache. The authors of the path's records come first,
/// because they have pushed it.
fn sources(member: &Member, path: PathKey) -> Vec<NodeId> {
    let (id, hash) = path;
    let dots = member.context.view.dots(id, &hash);
    let mut nodes = member.context.connected();
    member.context.view.retain_readers(&mut nodes, id);
    nodes.sort_by_key(|node| dots.iter().all(|dot| dot.node != *node));
    nodes
}

fn store_attachment(
    member: &Member,
    cache: &SharedCache,
    record: Attachment,
    bytes: &[u8],
) -> bool {
    let store = &member.context.local.store;
    let stored = cache.lifecycle.while_alive(|| {
        // The key is attached to its path first, or the bytes would look like a client's upload.
        store.attach(&cache.name, &[(record.path, record.key.clone())])?;
        store.put_blob(&cache.name, &record.key, bytes)
    });
    stored.and_then(log_failure).is_some()
}

/// Announces and lists the attachments of the paths that the cluster still has. Their signatures are not verified.
fn offer(member: &Member, paths: &[PathKey]) -> Result<AttachmentOffer, LogChangeError> {
    let ClusterContext { local, view, .. } = &member.context;
    let mut live = Vec::new();
    let mut commit = PendingCommit::default();
    for (id, hash) in paths {
        if let Some(cache) = local.caches.find_shared(id)
            && let Some(record) = view.unverified_path(*id, hash)
        {
            commit.add(member.attachments.announce(&cache, hash)?);
            live.push((cache, PathVersion::of(&record.info)));
        }
    }
    log_failure(commit.wait());
    let mut offer = AttachmentOffer::default();
    for (cache, version) in live {
        let announced = member.attachments.announced(&cache, &version.hash)?;
        for blob in local.store.attachments(&cache.name, &version.hash)? {
            if announced.iter().any(|record| record.key == blob.key) {
                let of_cache = offer.by_cache.entry(cache.id).or_default();
                of_cache.push((version, blob.key));
            } else {
                offer.untaken.push(UntransferredAttachment {
                    path: (cache.id, version.hash),
                    key: blob.key,
                    is_in_transfer: false,
                });
            }
        }
    }
    Ok(offer)
}

/// The attachments to offer to other members, each as its path and key.
#[derive(Default)]
struct AttachmentOffer {
    by_cache: BTreeMap<CacheId, Vec<(PathVersion, String)>>,
    /// The attachments without a record, which no member could accept.
    untaken: Vec<UntransferredAttachment>,
}

/// These bound the concurrent fetches, the queued paths, and the fetches that members have requested.
const FETCHES_MAX: usize = 4;
const PLANNED_MAX: usize = 4096;
const REQUESTED_MAX: usize = 1024;
/// This many attachments fit into a request even with the longest keys.
const OFFERED_PER_REQUEST: usize = 64;
const FAILED_TTL: Duration = Duration::from_secs(15);
