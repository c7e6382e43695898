//! Delegates signing to a *signer*, a member that has the cache's key, when this node lacks that key.
//!
//! A client may push with its token to any member that reads the cache. A member without the key stores the NAR and
//! forwards the path and token to a signer. The signer checks the token as if it were presented directly, reads the
//! whole NAR from the requester ([`pull`](crate::cluster::requests::pull)), verifies it, then signs and publishes the
//! path. So a signer signs only data it has read, and the requester must have every byte: knowing the hash of a NAR on
//! the signer is not enough. The key never moves.
//!
//! A member that may write the cache has to wait for the key until an owner of the cache is online, and one with
//! `--no-key` never gets it. Its admin's pushes are signed in the same way, by the member's own right, without a token.
//!
//! Tokens are secrets. A token is sent only to its issuer and to nodes that gain no rights from it.
//!
//! This file is the requester, which polls the signer ([`super::sign_for_peer`]) until the work is done or times out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_LEN_MAX;
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::placement::rank;
use attic_p2p::progress::RATE_MIN;
use attic_p2p::record::{CopyPolicy, OriginalPush, PathRecord};
use attic_store::pusher::{FirstPushers, PathPushRecord};
use attic_store::{CacheName, Lease, PathInfo, StorePath};
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::api::rights::{CacheRights, Rights};
use crate::auth::Caller;
use crate::auth::token::{AuthToken, TokenIssuer};
use crate::caches::publish::{PathArrival, PushAndUseTimes};
use crate::caches::publish_error::PublishError;
use crate::caches::push::PushAttribution;
use crate::caches::signatures::{check_required, is_signed};
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::{PeerQuery, SignReply, SignRequest};
use crate::service::access::member_rights;
use crate::service::cluster::Cluster;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// One caller's request for remote signing.
pub(super) struct RemoteSigningJob {
    cluster: Arc<Cluster>,
    cache: SharedCache,
    /// `None` if this node requests the signatures by its own right.
    token: Option<Box<AuthToken>>,
    /// Whether a path may replace one with different contents.
    replaces: bool,
    push: PushAttribution,
    /// Protects the NARs from collection.
    lease: Lease,
    /// Time limit for all paths together.
    time_max: Duration,
}

type PathWithPosition = (usize, PathInfo);

impl RemoteSigningJob {
    /// Prepares the signing of paths whose NARs are stored. Returns `None` if this node can publish them itself. Blocks
    /// on the disk.
    pub(super) fn if_needed(
        caller: &Caller,
        cache: SharedCache,
        cluster: Arc<Cluster>,
        infos: &[PathInfo],
        arrival: PathArrival,
        push: &PushAttribution,
    ) -> Option<Self> {
        if !needs_signer(caller, &cache, &cluster.context, infos) {
            return None;
        }
        let store = &cluster.context.local.store;
        let lease = store.lease();
        store.retain_nars(&lease, infos.iter().map(|info| info.nar_hash));
        // Use the stored sizes, not the claimed ones.
        let stored = |info: &PathInfo| Some(store.nar(&info.nar_hash).ok()??.nar_size);
        let nar_bytes: u64 = infos.iter().filter_map(stored).sum();
        Some(Self {
            token: token_to_show(caller, &cache, &cluster.context),
            cluster,
            cache,
            replaces: arrival == PathArrival::Pushed,
            lease,
            push: push.clone(),
            time_max: TIME_MIN + Duration::from_secs(nar_bytes / RATE_MIN),
        })
    }

    /// Signs in a task of the cluster, so that a client that times out and retries keeps the progress.
    pub(super) async fn results(self, infos: Vec<PathInfo>) -> Vec<Result<(), PublishError>> {
        let cluster = Arc::clone(&self.cluster);
        let count = infos.len();
        let not_now = |why: &str| vec![Err(PublishError::SignerUnavailable(why.to_owned())); count];
        let Ok(permit) = Arc::clone(&cluster.member.signings.requests).try_acquire_owned() else {
            return not_now("too many pushes wait for nodes with the key of their cache");
        };
        let name = &self.cache.name;
        let late = format!("no node with the key of cache {name} signed it in time");
        let mut results = not_now(&late);
        let (done, outcome) = oneshot::channel();
        cluster.context.tasks.spawn(async move {
            let _permit = permit;
            // Unfinished paths keep the timeout error.
            let _ = timeout(self.time_max, self.sign_in_order(infos, &mut results)).await;
            // The client may be gone.
            let _ = done.send(results);
        });
        let stopped = |_| not_now("the node stopped asking for signatures");
        outcome.await.unwrap_or_else(stopped)
    }

    /// Has the paths signed, references first, and stores them. Stops at the first temporary
    /// failure; the remaining paths get the same error.
    async fn sign_in_order(&self, infos: Vec<PathInfo>, results: &mut [Result<(), PublishError>]) {
        let mut left: Vec<PathWithPosition> = infos.into_iter().enumerate().collect();
        let mut refused: BTreeSet<StorePath> = BTreeSet::new();
        while !left.is_empty() {
            let (mut now, later) = split_off_ready(left);
            left = later;
            while !now.is_empty() {
                let group: Vec<_> = now.drain(..now.len().min(CONCURRENT_PATHS_MAX)).collect();
                let signed =
                    join_all(group.iter().map(|(_, info)| self.sign_one(info, &refused))).await;
                let mut outage = None;
                for ((index, info), result) in group.into_iter().zip(signed) {
                    if let Err(error) = &result {
                        refused.insert(info.path);
                        outage = outage.or(error.is_transient().then(|| error.clone()));
                    }
                    results[index] = result;
                }
                if let Some(error) = outage {
                    for (index, _) in now.iter().chain(&left) {
                        results[*index] = Err(error.clone());
                    }
                    return;
                }
            }
        }
    }

    /// Tries each signer in turn until one signs the path. An `outage` is a temporary error, and a `refusal` is not.
    async fn sign_one(
        &self,
        info: &PathInfo,
        refused: &BTreeSet<StorePath>,
    ) -> Result<(), PublishError> {
        if let Some(path) = info.references.intersection(refused).next() {
            let why = format!("it refers to {path}, which was not taken");
            return Err(PublishError::NotSigned(why));
        }
        // The cache may require a signature by certain other keys. Checking that here saves the transfer.
        check_required(&self.cache, info)?;
        let (request, _long_record) = self.build_request(info).await?;
        let (signers, is_any_unreachable) = self.find_signers().await?;
        let issuer = self.token.as_ref().map(|token| token.issuer);
        let mut outage = None;
        let mut refusal = None;
        for signer in signers {
            let reply = {
                // While this guard lives, the signer may read the NAR from this node.
                let _grant = self.cluster.member.signings.grant(signer, info.nar_hash);
                self.poll(signer, &request).await
            };
            match reply {
                Some(SignReply::Signed(record)) => {
                    match verify_signed_record(&self.cache, info, &record) {
                        Some(signed) => return self.store(signed).await,
                        None => outage = outage.or(Some(self.no_reply_error())),
                    }
                }
                // A refusal by the token's issuer is final.
                Some(SignReply::Refused(why)) if issuer == Some(TokenIssuer::Node(signer)) => {
                    return Err(PublishError::NotSigned(why));
                }
                Some(SignReply::Refused(why)) => refusal = refusal.or(Some(why)),
                Some(SignReply::Failed(why)) => {
                    let why = format!("the signing node failed: {why}");
                    outage = Some(PublishError::SignerUnavailable(why));
                }
                Some(SignReply::NotHere) => {}
                Some(SignReply::Working) | None => outage = outage.or(Some(self.no_reply_error())),
            }
        }
        // An unreachable signer might accept a path that another refused.
        let error = outage.or(refusal.map(PublishError::NotSigned));
        Err(match error {
            Some(error) => error,
            None if is_any_unreachable => self.no_reply_error(),
            None => self.no_key_error(),
        })
    }

    /// Builds the signing request. If the encoded record is too long for it, `request.path` is the record's hash
    /// instead, and the signer can fetch the record from this node for as long as the returned handle lives.
    async fn build_request(
        &self,
        info: &PathInfo,
    ) -> Result<(SignRequest, Option<Arc<Bytes>>), PublishError> {
        let context = self.cluster.context.clone();
        let id = self.cache.id;
        let hash = info.path.hash();
        let owned_info = info.clone();
        let mut record = blocking(move || build_record(&context, id, owned_info)).await?;
        if !self.push.references.contains(hash) {
            // The signer needs only the build's duration. The push time (`at`) is 0, so that a retry is identical.
            record.pushers.add_latest(PathPushRecord {
                at: 0,
                ..self.push.pusher_of(hash)
            });
        }
        let too_long = |_| PublishError::NotSigned(TOO_LONG.to_owned());
        let path = Bytes::from(record.to_message().map_err(too_long)?);
        let token = self.token.as_ref().map(|token| token.text.clone());
        let mut request = SignRequest {
            cache: self.cache.id,
            token: token.unwrap_or_default(),
            path,
            replaces: self.replaces,
        };
        if PeerQuery::Sign(request.clone()).encode().len() <= REQUEST_LEN_MAX {
            return Ok((request, None));
        }
        let (hash, offered) = self.cluster.member.signings.offer_long_path(request.path);
        request.path = Bytes::copy_from_slice(&hash);
        Ok((request, Some(offered)))
    }

    /// Returns the members that may have the key and see the token, in request order, and whether
    /// any is unreachable. The order is the same for all paths, which keeps a closure on one node.
    ///
    /// **Errors**: no member may both have the key and see the token.
    async fn find_signers(&self) -> Result<(Vec<NodeId>, bool), PublishError> {
        let cluster = Arc::clone(&self.cluster);
        let cache = self.cache.id;
        let find = move || {
            let others = cluster.other_nodes().into_iter();
            let writers = others.filter(|node| cluster.context.view.may_sign(*node, cache));
            rank(cache.as_bytes(), writers)
        };
        let writers = blocking(find).await;
        let shown = match &self.token {
            Some(token) => shown_to(token, &self.cache.name, writers),
            None => writers,
        };
        if shown.is_empty() {
            return Err(self.no_key_error());
        }
        self.cluster.context.network.reach(&shown).await;
        let connected = self.cluster.context.connected();
        let (mut signers, away): (Vec<_>, Vec<_>) =
            shown.into_iter().partition(|node| connected.contains(node));
        // CI jobs come last, as they may still wait for the key. A signer downloads the NAR, so members that take no
        // copies of others' paths (`CopyPolicy::Own`) or are paused come late too.
        let view = &self.cluster.context.view;
        signers.sort_by_cached_key(|&node| {
            let takes_no_copies = view.copy_policy(node) == CopyPolicy::Own;
            let is_ci_job = view.is_temporary(node);
            (is_ci_job, takes_no_copies, view.is_paused(node))
        });
        signers.truncate(SIGNERS_MAX);
        Ok((signers, !away.is_empty()))
    }

    /// Polls a signer for its final reply. `None` if it stops responding.
    async fn poll(&self, signer: NodeId, request: &SignRequest) -> Option<SignReply> {
        let context = &self.cluster.context;
        loop {
            match context.call(signer, request.clone()).await.ok()? {
                SignReply::Working => sleep(POLL_INTERVAL).await,
                reply => return Some(reply),
            }
        }
    }

    /// Stores a path that another node signed and published, in place of any other version, and announces that this
    /// node has its NAR. The signer's record is marked as expected, so that the path is not deleted as unknown to
    /// the cluster before that record arrives.
    async fn store(&self, info: PathInfo) -> Result<(), PublishError> {
        let cluster = Arc::clone(&self.cluster);
        let cache = self.cache.clone();
        let lease = self.lease.clone();
        let push = self.push.clone();
        let keep = move || -> Result<(), PublishError> {
            // Keep the lease even if the caller is cancelled.
            let _lease = lease;
            let nar = info.nar_hash;
            let publisher = &cluster.context.local.publisher;
            let pushed_at = publisher.push_time(&cache, info.path.hash(), PathArrival::Pushed);
            let times = PushAndUseTimes {
                pushed_at,
                used_at: unix_now(),
            };
            let planner = &cluster.member.planner;
            planner
                .expected_records
                .insert((cache.id, *info.path.hash()));
            if publisher.keep(&cache, info, (times, Some(&push)), |_| true)? {
                cluster.member.announcer.announce_nar(&cache, &nar);
            }
            cluster.context.local.unattached_uploads.on_path_added();
            Ok(())
        };
        blocking(keep).await
    }

    /// The temporary error for when no signer replied.
    fn no_reply_error(&self) -> PublishError {
        let name = &self.cache.name;
        let hint = self.hint();
        PublishError::SignerUnavailable(format!(
            "no node with the key of cache {name} answered{hint}"
        ))
    }

    fn no_key_error(&self) -> PublishError {
        let publisher = &self.cluster.context.local.publisher;
        let no_key = publisher.no_key_error(&self.cache);
        PublishError::NotSigned(format!("{no_key}{}", self.hint()))
    }

    /// An explanation to append if the token's scope restricts the choice of signers.
    fn hint(&self) -> &'static str {
        let token = self.token.as_ref();
        if token.is_none_or(|token| grants_only_writing(&token.caches, &self.cache.name)) {
            ""
        } else {
            "; a token that grants more rights is shown only to the node that issued it"
        }
    }
}

/// Whether another member must sign. The admin needs none for paths that already have the cache's signature.
fn needs_signer(
    caller: &Caller,
    cache: &SharedCache,
    context: &ClusterContext,
    infos: &[PathInfo],
) -> bool {
    if cache.secret.is_some() {
        return false;
    }
    match caller {
        Caller::Token(_) => true,
        Caller::Admin => {
            member_rights(context.me, context, cache.id).push
                && infos.iter().any(|info| !is_signed(cache, info))
        }
        Caller::Anonymous | Caller::Invalid(_) => false,
    }
}

/// Returns the token to forward. One that grants more than writing this cache may go only to its issuer (`shown_to`).
/// A member with `--no-key` avoids that limit: it forwards none, and requests the signature by its own right to write.
fn token_to_show(
    caller: &Caller,
    cache: &SharedCache,
    context: &ClusterContext,
) -> Option<Box<AuthToken>> {
    let Caller::Token(token) = caller else {
        return None;
    };
    if context.is_keyless_writer(cache.id) && !grants_only_writing(&token.caches, &cache.name) {
        return None;
    }
    Some(token.clone())
}

/// Accepts a signer's record if it matches `requested` and is signed by a key of the cache. Different
/// contents could expose another cache's NAR to this cache's readers.
fn verify_signed_record(cache: &Cache, requested: &PathInfo, record: &[u8]) -> Option<PathInfo> {
    let record = PathRecord::from_message(record)?;
    let store_dir = &cache.settings.store_dir;
    let is_same = record.info.fingerprint(store_dir) == requested.fingerprint(store_dir);
    (is_same && is_signed(cache, &record.info)).then_some(record.info)
}

/// Splits `left` into the paths that reference no other path in it, and the rest.
fn split_off_ready(left: Vec<PathWithPosition>) -> (Vec<PathWithPosition>, Vec<PathWithPosition>) {
    let waiting: BTreeSet<_> = left.iter().map(|(_, info)| info.path.clone()).collect();
    let waits = |info: &PathInfo| {
        let mut others = info.references.iter().filter(|path| **path != info.path);
        others.any(|path| waiting.contains(path))
    };
    let (later, now): (Vec<_>, Vec<_>) = left.into_iter().partition(|(_, info)| waits(info));
    if now.is_empty() {
        // A reference cycle, which no real store has.
        (later, now)
    } else {
        (now, later)
    }
}

/// The writers that may see the token. Its issuer already knows it and comes first.
fn shown_to(token: &AuthToken, cache: &CacheName, mut writers: Vec<NodeId>) -> Vec<NodeId> {
    let is_issuer = |node: &NodeId| token.issuer == TokenIssuer::Node(*node);
    if grants_only_writing(&token.caches, cache) {
        writers.sort_by_key(|node| !is_issuer(node))
    } else {
        writers.retain(is_issuer)
    }
    writers
}

/// Whether `rights` grant nothing beyond those of a writer of the cache.
fn grants_only_writing(rights: &CacheRights, cache: &CacheName) -> bool {
    let of_writer = Rights {
        pull: true,
        push: true,
        delete: true,
        pin: true,
        ..Rights::NONE
    };
    let mut given = rights.entries().iter().filter(|(_, given)| given.has_any());
    given.all(|(pattern, given)| {
        pattern.as_str() == cache.as_str() && given.and(of_writer) == *given
    })
}

/// Builds the record of a path whose NAR is stored locally. It names the last quarantine of the path that this node has
/// seen, so that the signer can refuse a push that would lift a newer one.
fn build_record(
    context: &ClusterContext,
    cache: CacheId,
    info: PathInfo,
) -> Result<PathRecord, PublishError> {
    let store = &context.local.store;
    let hash = *info.path.hash();
    let seen_quarantine = context.view.directory().seen_quarantine(cache, hash);
    let nar = store.nar(&info.nar_hash)?;
    let manifest = store.manifest(&info.nar_hash)?;
    let (Some(nar), Some(manifest)) = (nar, manifest) else {
        return Err(PublishError::NarAbsent);
    };
    Ok(PathRecord {
        cache,
        info,
        file_hash: nar.file_hash,
        file_size: nar.file_size,
        manifest: ManifestId::of(&manifest.encode()),
        // Both times are 0, so that a retry is an identical request, by which the signer finds its running job.
        used_at: UnixTime(0),
        renews: Vec::new(),
        origin: OriginalPush::Push(UnixTime(0)),
        seen_quarantine: Some(seen_quarantine),
        pushers: FirstPushers::default(),
    })
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Base time limit for signing one request's paths. The transfer time at [`RATE_MIN`] is added.
const TIME_MIN: Duration = Duration::from_mins(5);
/// The most signers that are tried for a path, one after the other.
const SIGNERS_MAX: usize = 3;
/// The most paths whose signatures are requested at a time.
pub(crate) const CONCURRENT_PATHS_MAX: usize = 4;
pub(crate) const WRONG_TOKEN: &str = "the node with the key does not take the token";
pub(crate) const TOO_LONG: &str = "it has too many references";

#[cfg(test)]
mod tests;
