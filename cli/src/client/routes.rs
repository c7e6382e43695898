//! The routes of the node's API as typed methods. [`attic_node_core::api`] documents their messages.
//!
//! A request is retried after a transient failure. `once()` forbids that where a repetition would do harm,
//! `fail_fast()` shortens the time limits, and `without_timeout()` is for requests on which the node may work long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_node_core::api::admins::{
    BackupText, MemberRightsChange, MemberRightsReply, ReplaceClusterReply, ReplaceClusterRequest,
    RestoreReply, TicketRedeemReply,
};
use attic_node_core::api::bucket::{
    AwaitUploadReply, AwaitUploadRequest, BucketCheckReport, BucketGcReply, BucketGcRequest,
    BucketView,
};
use attic_node_core::api::builds::{
    BuildAdvice, BuildAdviceRequest, BuildHookReport, OfferedOutputs,
};
use attic_node_core::api::caveats::{Caveat, WithCaveats};
use attic_node_core::api::cluster::{RestoreFromBucketReply, RestoreFromBucketRequest};
use attic_node_core::api::diagnosis::PathDiagnosis;
use attic_node_core::api::inspect::{
    LifetimesByPath, NodeSummary, OperationProgress, PathStorageDetails,
};
use attic_node_core::api::own_builds::{ReplicationQuery, UnreplicatedBuilds};
use attic_node_core::api::pushers::{KnownNode, MemberPushes, SameNamePath};
use attic_node_core::api::sharing::{
    PrivateBuildReservation, ShareChange, SharingStatus, UnofferedReference,
};
use attic_node_core::api::tickets::{TicketRevoke, TicketRevokeReply, TicketView};
use attic_node_core::api::token::{
    DerivedTokenReply, TokenCreateReply, TokenCreateRequest, TokenExchangeRequest,
    TokenInspectRequest, TokenReport, TokenRevoke, TokenView,
};
use attic_node_core::api::wire::{CHUNK_PROOF_LEN, encode_commit, encode_ids, parse_bitmap};
use attic_node_core::api::{
    AtticNarCompressions, CacheCreateRequest, CachePatch, CacheView, ChunksReply, ClusterInitReply,
    ClusterInitRequest, ClusterView, CommitOutcome, CommitReply, CommitRequest, EmptyBody, GcReply,
    GcRequest, GcStatus, InviteReply, InviteRequest, JoinReply, JoinRequest, KeyImport, KeyRetire,
    KeyRotate, LeaveReply, LeaveRequest, NodeId, NodeStatus, PathPage, PathView,
    PathsByPusherReply, PathsByPusherRequest, PeerView, PinPut, PinView, PlanRequest,
    PrivatePathsQuery, PrivatePathsReport, PushPlanReply, RemoveReply, RemoveRequest, RevokeReply,
    UsageReply, UsedPathsRequest, VerifyReply, VerifyRequest,
};
use attic_store::cache_name::CacheName;
use attic_store::hash::ChunkId;
use attic_store::store_path::{StorePath, StorePathHash};
use bytes::Bytes;
use reqwest::Method;
use serde_json::Value;

use super::{ApiRequest, BytesWritten, Client, ClientError, Result};

/// Routes about the node itself.
impl Client {
    pub(crate) async fn status(&self) -> Result<NodeStatus> {
        self.get("status").await?.json()
    }

    /// Like [`Client::status`], but cheaper: the node may reuse its last check of the S3 bucket.
    pub(crate) async fn recent_status(&self) -> Result<NodeStatus> {
        self.get("status?recent=true").await?.json()
    }

    /// The node's health and caches, as far as this client may see them.
    pub(crate) async fn about(&self) -> Result<NodeSummary> {
        let call = ApiRequest::new(Method::GET, "about").fail_fast();
        self.call(call).await?.json()
    }

    /// Like [`Client::about`], after the node has compared its clock with those of its peers.
    pub(crate) async fn about_with_clocks(&self) -> Result<NodeSummary> {
        let call = ApiRequest::new(Method::GET, "about?clock=true").fail_fast();
        self.call(call).await?.json()
    }

    pub(crate) async fn usage(&self) -> Result<UsageReply> {
        let call = ApiRequest::new(Method::GET, "usage?reasons=true").without_timeout();
        self.call(call).await?.json()
    }

    /// The progress of a verification, join or rebuild; `None` if the node does not report it.
    pub(crate) async fn progress(&self) -> Option<OperationProgress> {
        self.get("progress").await.ok()?.json().ok()
    }

    pub(crate) async fn verify(&self, request: &VerifyRequest) -> Result<VerifyReply> {
        let call = ApiRequest::post("verify", request).without_timeout();
        self.call(call).await?.json()
    }

    pub(crate) async fn gc(&self, request: &GcRequest) -> Result<GcReply> {
        let call = ApiRequest::post("gc", request).without_timeout();
        self.call(call).await?.json()
    }

    pub(crate) async fn gc_status(&self) -> Result<GcStatus> {
        self.get("gc").await?.json()
    }

    /// A dry run of the next collection of the node's disk.
    pub(crate) async fn next_collection(&self) -> Result<GcReply> {
        self.get("gc/next").await?.json()
    }

    pub(crate) async fn sharing(&self) -> Result<SharingStatus> {
        self.get("nix-store").await?.json()
    }

    /// Asks, for the build hook, whether Nix should build a derivation or wait for a member that is building it.
    pub(crate) async fn build_advice(&self, request: &BuildAdviceRequest) -> Result<BuildAdvice> {
        self.post("builds/advice", request).await?.json()
    }

    pub(crate) async fn report_builds(
        &self,
        report: &BuildHookReport,
    ) -> Result<Vec<OfferedOutputs>> {
        self.post("builds/report", report).await?.json()
    }

    pub(crate) async fn change_sharing(&self, change: ShareChange) -> Result<SharingStatus> {
        self.post("nix-store", &change).await?.json()
    }

    /// Lists the paths that the node offers to members from its machine's Nix store, or would if sharing were on.
    pub(crate) async fn offered_paths(
        &self,
        with_builds: Option<bool>,
    ) -> Result<BTreeSet<StorePath>> {
        let query = with_builds.map_or_else(String::new, |builds| format!("?builds={builds}"));
        self.get(&format!("nix-store/paths{query}")).await?.json()
    }

    pub(crate) async fn missing_references(&self) -> Result<Vec<UnofferedReference>> {
        self.get("nix-store/missing").await?.json()
    }

    pub(crate) async fn tokens(&self) -> Result<Vec<TokenView>> {
        self.get("tokens").await?.json()
    }

    pub(crate) async fn create_token(
        &self,
        create: &TokenCreateRequest,
    ) -> Result<WithCaveats<TokenCreateReply>> {
        let call = ApiRequest::post("tokens", create).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn exchange_token(&self, token: String) -> Result<TokenCreateReply> {
        let request = TokenExchangeRequest { token };
        self.post("tokens/exchange", &request).await?.json()
    }

    pub(crate) async fn inspect_token(&self, token: String) -> Result<TokenReport> {
        let request = TokenInspectRequest { token };
        self.post("tokens/inspect", &request).await?.json()
    }

    /// A token that may pull what this client's may, and nothing else.
    pub(crate) async fn pull_only_token(&self) -> Result<DerivedTokenReply> {
        self.post("tokens/pull-only", &()).await?.json()
    }

    pub(crate) async fn revoke_token(&self, revoke: &TokenRevoke) -> Result<Vec<Caveat>> {
        self.post("tokens/revoke", revoke).await?.caveats()
    }
}

/// Routes about caches and pins. Cache and pin names need no URL escaping.
impl Client {
    pub(crate) async fn caches(&self) -> Result<Vec<CacheView>> {
        self.get("caches").await?.json()
    }

    pub(crate) async fn cache(&self, name: &CacheName) -> Result<CacheView> {
        self.get(&format!("caches/{name}")).await?.json()
    }

    pub(crate) async fn create_cache(
        &self,
        create: &CacheCreateRequest,
    ) -> Result<WithCaveats<CacheView>> {
        let call = ApiRequest::post("caches", create).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn patch_cache(
        &self,
        name: &CacheName,
        patch: &CachePatch,
    ) -> Result<WithCaveats<CacheView>> {
        let call = ApiRequest::new(Method::PATCH, &format!("caches/{name}")).json(patch);
        self.call(call).await?.json()
    }

    pub(crate) async fn destroy_cache(&self, name: &CacheName) -> Result<WithCaveats<CacheView>> {
        let call = ApiRequest::new(Method::DELETE, &format!("caches/{name}")).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn import_key(
        &self,
        name: &CacheName,
        key: &KeyImport,
    ) -> Result<WithCaveats<CacheView>> {
        let path = format!("caches/{name}/key/import");
        self.post(&path, key).await?.json()
    }

    pub(crate) async fn rotate_key(
        &self,
        name: &CacheName,
        request: &KeyRotate,
    ) -> Result<WithCaveats<CacheView>> {
        let call = ApiRequest::post(&format!("caches/{name}/key/rotate"), request).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn retire_key(
        &self,
        name: &CacheName,
        key: &KeyRetire,
    ) -> Result<WithCaveats<CacheView>> {
        let call = ApiRequest::post(&format!("caches/{name}/key/retire"), key);
        self.call(call.once().without_timeout()).await?.json()
    }

    pub(crate) async fn diagnosis(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<PathDiagnosis> {
        let route = format!("caches/{name}/diagnosis/{hash}?brief=true");
        self.get(&route).await?.json()
    }

    /// Finds the builds in a path's closure that only this machine has. That is slow, so `diagnosis` omits it.
    pub(crate) async fn builds_only_here(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<Option<UnreplicatedBuilds>> {
        let route = format!("caches/{name}/diagnosis/{hash}");
        let diagnosis: PathDiagnosis = self.get(&route).await?.json()?;
        Ok(diagnosis.only_here)
    }

    /// The narinfo as Nix gets it, but without waiting for an outage to end.
    pub(crate) async fn narinfo(&self, name: &CacheName, hash: &StorePathHash) -> Result<String> {
        let mut call = ApiRequest::file(Method::GET, name, &format!("{hash}.narinfo"));
        call.may_be_held = false;
        let body = self.call(call).await?.body;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Downloads the file at `url`, which is relative to the cache.
    pub(crate) async fn object(&self, name: &CacheName, url: &str) -> Result<Bytes> {
        let call = ApiRequest::file(Method::GET, name, url);
        Ok(self.call(call).await?.body)
    }

    /// Fetches the first bytes of a path's NAR, as Nix would. Tries once, and waits for no outage.
    pub(crate) async fn probe_nar(&self, name: &CacheName, hash: &StorePathHash) -> Result<()> {
        let narinfo = self.narinfo(name, hash).await?;
        let Some(url) = narinfo.lines().find_map(|line| line.strip_prefix("URL: ")) else {
            let request = format!("GET {hash}.narinfo");
            return Err(ClientError::BadResponse(request, None));
        };
        self.probe_object(name, url).await
    }

    /// Reads the start of the file at `url`, which is relative to the cache.
    pub(crate) async fn probe_object(&self, name: &CacheName, url: &str) -> Result<()> {
        let mut call = ApiRequest::file(Method::GET, name, url);
        call.may_be_held = false;
        call.read_limit = Some(4096);
        self.attempt(&call).await.map(drop)
    }

    /// One page of a cache's paths, ordered by hash part.
    pub(crate) async fn paths(&self, name: &CacheName, query: &str) -> Result<PathPage> {
        let path = format!("caches/{name}/paths{query}");
        self.get(&path).await?.json()
    }

    /// Whether the node knows of no path in the cache, on any member.
    pub(crate) async fn is_cache_empty(&self, name: &CacheName) -> Result<bool> {
        let matches: Value = self.get(&format!("caches/{name}/search")).await?.json()?;
        Ok(matches["paths"].as_array().is_some_and(Vec::is_empty))
    }

    /// Looks a path up by requesting the page that begins at it.
    pub(crate) async fn path(
        &self,
        name: &CacheName,
        hash: StorePathHash,
    ) -> Result<Option<PathView>> {
        let previous = hash.predecessor();
        let after = previous.map(|previous| format!("&after={previous}"));
        let query = format!("?limit=1&elsewhere=list{}", after.unwrap_or_default());
        let first = self.paths(name, &query).await?.paths.pop();
        Ok(first.filter(|view| *view.info.path.hash() == hash))
    }

    /// Looks up many paths in few requests, and optionally their closures. `None` stands for a path that the cache does
    /// not have. The result may lack any path, which then needs a request of its own, and may have others.
    pub(crate) async fn named_paths(
        &self,
        name: &CacheName,
        mut hashes: Vec<StorePathHash>,
        with_closure: bool,
    ) -> Result<BTreeMap<StorePathHash, Option<PathView>>> {
        let mut known = BTreeMap::new();
        while !hashes.is_empty() {
            let batch = hashes.split_off(hashes.len().saturating_sub(HASHES_PER_URL));
            let batch: Vec<String> = batch.iter().map(ToString::to_string).collect();
            let list = batch.join(",");
            let query = format!("?limit=1&elsewhere=list&closure={with_closure}&of={list}");
            let page = self.paths(name, &query).await?;
            known.extend(page.absent.into_iter().map(|hash| (hash, None)));
            for view in page.paths {
                known.insert(*view.info.path.hash(), Some(view));
            }
            hashes.retain(|hash| !known.contains_key(hash));
        }
        Ok(known)
    }

    /// Gets the reference count and expiry of each path.
    pub(crate) async fn lifetimes(&self, name: &CacheName) -> Result<LifetimesByPath> {
        self.get(&format!("caches/{name}/lifetimes")).await?.json()
    }

    /// Returns `None` if the path is not in the cache.
    pub(crate) async fn path_details(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<Option<PathStorageDetails>> {
        let report: Value = match self.get(&format!("caches/{name}/paths/{hash}")).await {
            Err(error) if error.status() == Some(404) => return Ok(None),
            reply => reply?.json()?,
        };
        // Such a path is only offered from the machine's Nix store, and is not in the cache.
        if report["from_nix_store"] == true {
            return Ok(None);
        }
        Ok(serde_json::from_value(report).ok())
    }

    pub(crate) async fn remove(
        &self,
        name: &CacheName,
        request: &RemoveRequest,
    ) -> Result<RemoveReply> {
        let reply = self.post(&format!("caches/{name}/remove"), request).await?;
        let mut removal: RemoveReply = reply.json()?;
        if reply.response_lost && !request.dry_run {
            // The attempt whose response was lost may have removed the paths that are now reported as absent.
            removal.absent.clear();
        }
        Ok(removal)
    }

    /// Finds the paths that come from a private cache, so that pushing them to a public one would disclose them.
    pub(crate) async fn private_paths(
        &self,
        query: &PrivatePathsQuery,
    ) -> Result<PrivatePathsReport> {
        self.post("push/private", query).await?.json()
    }

    /// Tells this machine's node that the paths were pushed to a private cache, so that it treats them as private.
    pub(crate) async fn remember_private(&self, paths: &[StorePathHash]) -> Result<()> {
        let call = ApiRequest::post("nix-store/private", &paths).fail_fast();
        self.call(call).await.map(drop)
    }

    /// The builds of the last week that automatic pushes have left out, and that no push has sent since.
    pub(crate) async fn stayed_builds(&self) -> Result<BTreeSet<StorePathHash>> {
        self.get("queue/stayed").await?.json()
    }

    /// Names the builds that `attic-node exec` pushes to a private cache, so that automatic pushes leave them out.
    pub(crate) async fn reserve(&self, reservations: &PrivateBuildReservation) -> Result<()> {
        let call = ApiRequest::post("queue/reservations", reservations).fail_fast();
        self.call(call).await.map(drop)
    }

    /// Finds the pushed paths that would still be lost with this machine.
    pub(crate) async fn copies(&self, query: &ReplicationQuery) -> Result<UnreplicatedBuilds> {
        self.post("push/copies", query).await?.json()
    }

    /// Names the paths that pushed builds were made with, such as compilers, so that those do not expire.
    pub(crate) async fn record_uses(&self, uses: &UsedPathsRequest) -> Result<()> {
        self.post("push/uses", uses).await.map(drop)
    }

    pub(crate) async fn pushed_by(
        &self,
        name: &CacheName,
        subject: &str,
    ) -> Result<PathsByPusherReply> {
        let path = format!("caches/{name}/pushed-by");
        let subject = subject.to_owned();
        let call = ApiRequest::post(&path, &PathsByPusherRequest { subject });
        self.call(call.without_timeout()).await?.json()
    }

    /// Lists the ids and names of nodes, against which the command `quarantine --by-member` resolves its argument.
    pub(crate) async fn known_nodes(&self, name: &CacheName) -> Result<Vec<KnownNode>> {
        let call = ApiRequest::new(Method::GET, &format!("caches/{name}/pushers"));
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn pushes_of(
        &self,
        name: &CacheName,
        node: NodeId,
        since: u64,
    ) -> Result<MemberPushes> {
        let route = format!("caches/{name}/pushed-by/{node}?since={since}");
        let call = ApiRequest::new(Method::GET, &route);
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn same_name_paths(
        &self,
        name: &CacheName,
        path: &StorePath,
    ) -> Result<Vec<SameNamePath>> {
        let path = path.to_string().replace('?', "%3F");
        let route = format!("caches/{name}/namesakes/{path}");
        self.get(&route).await?.json()
    }

    /// Records how attic compressed imported NARs, since its former clients still request them in that form.
    pub(crate) async fn record_attic_nars(
        &self,
        name: &CacheName,
        nars: &AtticNarCompressions,
    ) -> Result<()> {
        let path = format!("caches/{name}/attic-nars");
        self.post(&path, nars).await.map(drop)
    }

    /// Has the node make a tiny new path that Nix can substitute.
    pub(crate) async fn create_sample_path(&self, name: &CacheName) -> Result<StorePath> {
        let path = format!("caches/{name}/sample");
        let call = ApiRequest::post(&path, &EmptyBody {}).fail_fast();
        self.call(call).await?.json()
    }

    pub(crate) async fn pins(&self, name: &CacheName) -> Result<Vec<PinView>> {
        self.get(&format!("caches/{name}/pins")).await?.json()
    }

    pub(crate) async fn put_pin(
        &self,
        name: &CacheName,
        pin: &str,
        to: PinPut,
    ) -> Result<WithCaveats<PinView>> {
        let call = ApiRequest::new(Method::PUT, &format!("caches/{name}/pins/{pin}")).json(&to);
        self.call(call).await?.json()
    }

    pub(crate) async fn roll_back_pin(
        &self,
        name: &CacheName,
        pin: &str,
    ) -> Result<WithCaveats<PinView>> {
        // A second try would go back two revisions.
        let call =
            ApiRequest::post(&format!("caches/{name}/pins/{pin}/rollback"), &EmptyBody {}).once();
        self.call(call).await?.json()
    }

    /// Removes a pin with all its revisions.
    pub async fn delete_pin(&self, name: &CacheName, pin: &str) -> Result<Vec<Caveat>> {
        let call = ApiRequest::new(Method::DELETE, &format!("caches/{name}/pins/{pin}"));
        self.call(call).await?.caveats()
    }
}

/// Routes about the cluster and its S3 bucket.
impl Client {
    pub(crate) async fn cluster(&self) -> Result<ClusterView> {
        self.get("cluster").await?.json()
    }

    pub(crate) async fn init_cluster(&self, init: &ClusterInitRequest) -> Result<ClusterInitReply> {
        let call = ApiRequest::post("cluster/init", init).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn rebuild_cluster(
        &self,
        request: &RestoreFromBucketRequest,
    ) -> Result<RestoreFromBucketReply> {
        let call = ApiRequest::post("cluster/rebuild", request).once();
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn invite(&self, request: &InviteRequest) -> Result<InviteReply> {
        let call = ApiRequest::post("cluster/invites", request).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn tickets(&self) -> Result<Vec<TicketView>> {
        self.get("cluster/tickets").await?.json()
    }

    pub(crate) async fn revoke_ticket(&self, request: &TicketRevoke) -> Result<TicketRevokeReply> {
        self.post("cluster/tickets/revoke", request).await?.json()
    }

    pub(crate) async fn join(&self, request: &JoinRequest) -> Result<JoinReply> {
        let call = ApiRequest::post("cluster/join", request).once();
        self.call(call.without_timeout()).await?.json()
    }

    /// Returns once the data that only this node stores has been handed over, or the handover times out.
    pub(crate) async fn leave(&self, request: LeaveRequest) -> Result<LeaveReply> {
        let call = ApiRequest::post("cluster/leave", &request);
        self.call(call.once().without_timeout()).await?.json()
    }

    pub(crate) async fn peers(&self) -> Result<Vec<PeerView>> {
        self.get("peers").await?.json()
    }

    /// The peers, and the node itself.
    pub(crate) async fn members(&self) -> Result<Vec<PeerView>> {
        self.get("peers?all=true").await?.json()
    }

    /// Like `members`, but an administrator also queries each connected member for its health.
    pub(crate) async fn members_with_health(&self) -> Result<Vec<PeerView>> {
        self.get("peers?all=true&verdicts=true").await?.json()
    }

    pub(crate) async fn add_admin(&self, node: &NodeId) -> Result<MemberRightsReply> {
        let call = ApiRequest::new(Method::PUT, &format!("peers/{node}/admin"));
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn remove_admin(&self, node: &NodeId) -> Result<MemberRightsReply> {
        let call = ApiRequest::new(Method::DELETE, &format!("peers/{node}/admin")).once();
        self.call(call).await?.json()
    }

    pub(crate) async fn set_rights(
        &self,
        node: &NodeId,
        change: &MemberRightsChange,
    ) -> Result<MemberRightsReply> {
        let call = ApiRequest::new(Method::PATCH, &format!("peers/{node}/rights")).json(change);
        self.call(call.without_timeout()).await?.json()
    }

    /// Gives a ticket's rights to a node that is a member of its cluster already.
    pub(crate) async fn redeem(&self, request: &JoinRequest) -> Result<TicketRedeemReply> {
        let call = ApiRequest::post("cluster/redeem", request).without_timeout();
        self.call(call).await?.json()
    }

    pub(crate) async fn backup(&self) -> Result<BackupText> {
        self.get("cluster/backup").await?.json()
    }

    /// Announces to the cluster that a backup was saved.
    pub(crate) async fn record_backup(&self) -> Result<()> {
        self.post("cluster/backup", &EmptyBody {}).await.map(drop)
    }

    pub(crate) async fn restore(&self, backup: &BackupText) -> Result<RestoreReply> {
        let call = ApiRequest::post("cluster/restore", backup).once();
        self.call(call.without_timeout()).await?.json()
    }

    /// Moves all caches into a new cluster with new keys.
    pub(crate) async fn refound(
        &self,
        request: ReplaceClusterRequest,
    ) -> Result<ReplaceClusterReply> {
        let call = ApiRequest::post("cluster/refound", &request).once();
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn revoke(&self, node: &NodeId) -> Result<RevokeReply> {
        let path = format!("peers/{node}/revoke");
        self.post(&path, &EmptyBody {}).await?.json()
    }

    pub(crate) async fn check_bucket(&self) -> Result<BucketCheckReport> {
        let call = ApiRequest::post("bucket/check", &EmptyBody {}).without_timeout();
        self.call(call).await?.json()
    }

    pub(crate) async fn adopt_bucket(&self) -> Result<BucketView> {
        let call = ApiRequest::post("bucket/adopt", &EmptyBody {}).without_timeout();
        self.call(call).await?.json()
    }

    pub(crate) async fn collect_bucket(&self, request: &BucketGcRequest) -> Result<BucketGcReply> {
        let call = ApiRequest::post("bucket/collect", request).once();
        self.call(call.without_timeout()).await?.json()
    }

    pub(crate) async fn await_durable(
        &self,
        request: &AwaitUploadRequest,
    ) -> Result<AwaitUploadReply> {
        let call = ApiRequest::post("bucket/durable", request).without_timeout();
        self.call(call).await?.json()
    }
}

/// Routes of a push session. The client sends a plan, splits NARs into chunks, uploads the missing ones, and commits.
impl Client {
    /// Opens a session, and learns which paths are missing. With `recheck`, the node first reads all NARs.
    pub async fn plan_push(&self, plan: &PlanRequest) -> Result<PushPlanReply> {
        let mut call = ApiRequest::post("push", plan);
        if plan.recheck {
            call = call.without_timeout();
        }
        self.call(call).await?.json()
    }

    /// Sends all chunk ids of a path, 32 bytes each, in bodies of at most `body_max` bytes.
    pub async fn list(
        &self,
        session: &str,
        path: &StorePathHash,
        ids: &[ChunkId],
        body_max: usize,
    ) -> Result<()> {
        let part_len = (body_max / 32).max(1);
        for (number, part) in ids.chunks(part_len).enumerate() {
            let route = format!("push/{session}/list/{path}?from={}", number * part_len);
            let call = ApiRequest::new(Method::PUT, &route).binary(vec![encode_ids(part).into()]);
            self.call(call).await?;
        }
        Ok(())
    }

    /// Tells for each of the `count` chunks in `body` whether the node is missing it. A chunk is named by its id, or by
    /// a possession proof, so that a token cannot probe for the contents of other caches.
    pub(crate) async fn missing(
        &self,
        session: &str,
        hint: Option<&StorePath>,
        body: Vec<u8>,
        count: usize,
    ) -> Result<Vec<bool>> {
        let reply = self.call(missing(session, hint, body)).await?;
        parse_bitmap(&reply.body, count).map_err(ClientError::bad_response(&reply.request))
    }

    /// Uploads chunks, as records in the [`attic_node_core::api::wire`] format. `written` counts the bytes sent so far.
    pub(crate) async fn put_chunks(
        &self,
        session: &str,
        body: Vec<Bytes>,
        written: BytesWritten,
    ) -> Result<ChunksReply> {
        let mut call = ApiRequest::new(Method::PUT, &format!("push/{session}/chunks")).binary(body);
        call.written = written;
        // Before a retry, check cheaply that the session exists. The zeros parse as ids or a proof of no real chunk.
        call.probe = Some(Box::new(missing(session, None, vec![0; CHUNK_PROOF_LEN])));
        self.call(call).await?.json()
    }

    /// Adds uploaded paths to the cache, and returns one outcome for each. The node first reads and hashes `nar_bytes`.
    pub(crate) async fn commit(
        &self,
        session: &str,
        request: &CommitRequest,
        ids: &[ChunkId],
        nar_bytes: u64,
    ) -> Result<Vec<CommitOutcome>> {
        let mut call = ApiRequest::new(Method::POST, &format!("push/{session}/commit"));
        let reading = Duration::from_secs(nar_bytes / COMMIT_SPEED_MIN);
        call.idle_timeout = Some(COMMIT_WAIT_MAX + reading);
        let body =
            encode_commit(request, ids).map_err(ClientError::bad_response(&call.describe()))?;
        let reply = self.call(call.binary(vec![body.into()])).await?;
        let CommitReply { results } = reply.json()?;
        let result_paths = results.iter().map(|result| &result.path);
        if result_paths.eq(request.paths.iter().map(|path| path.info.path.hash())) {
            Ok(results.into_iter().map(|result| result.outcome).collect())
        } else {
            Err(ClientError::BadResponse(reply.request, None))
        }
    }

    pub(crate) async fn end_session(&self, session: &str) -> Result<()> {
        let call = ApiRequest::new(Method::DELETE, &format!("push/{session}"));
        self.call(call).await.map(drop)
    }

    pub(crate) async fn put_log(&self, cache: &CacheName, name: &str, zstd: Vec<u8>) -> Result<()> {
        let mut call = put_object(cache, name);
        call.body = Some(("text/plain; charset=utf-8", vec![zstd.into()]));
        call.content_encoding = Some("zstd");
        self.call(call).await.map(drop)
    }

    pub(crate) async fn put_json(&self, cache: &CacheName, name: &str, json: &Value) -> Result<()> {
        let call = put_object(cache, name).json(json);
        self.call(call).await.map(drop)
    }
}

/// Builds the request that uploads a file to a cache, in the same way as Nix does.
fn put_object(cache: &CacheName, name: &str) -> ApiRequest {
    let name = name.split('/').map(segment).collect::<Vec<_>>().join("/");
    ApiRequest::file(Method::PUT, cache, &name)
}

/// Builds the query for missing chunks. With a `hint`, the node also looks for them in that path of its own Nix store.
fn missing(session: &str, hint: Option<&StorePath>, body: Vec<u8>) -> ApiRequest {
    let mut route = format!("push/{session}/missing");
    if let Some(path) = hint {
        route += &format!("?path={}", segment(&path.to_string()).replace('+', "%2B"));
    }
    ApiRequest::new(Method::POST, &route).binary(vec![body.into()])
}

/// Percent-encodes `text` as one segment of a URL's path.
fn segment(text: &str) -> String {
    let mut segment = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~' | b'+') {
            segment.push(char::from(byte));
        } else {
            segment.push_str(&format!("%{byte:02X}"));
        }
    }
    segment
}

/// This keeps a request line below the 4 KiB that reverse proxies accept.
const HASHES_PER_URL: usize = 100;
/// A commit may be queued behind other large commits at the node.
const COMMIT_WAIT_MAX: Duration = Duration::from_mins(10);
/// Bytes of NAR per second that even a slow disk lets a node read and hash.
const COMMIT_SPEED_MIN: u64 = 10 << 20;
