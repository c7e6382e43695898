//! The requests that need more than the [declared](super::declared) methods do: a query, a binary body, or several
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_node_core::api::caveats::Caveat;
use attic_node_core::api::diagnosis::PathDiagnosis;
use attic_node_core::api::inspect::{NodeSummary, OperationProgress, PathStorageDetails};
use attic_node_core::api::own_builds::UnreplicatedBuilds;
use attic_node_core::api::pushers::MemberPushes;
use attic_node_core::api::token::TokenRevoke;
use attic_node_core::api::wire::{CHUNK_PROOF_LEN, encode_commit, encode_ids, parse_bitmap};
use attic_node_core::api::{
    ChunksReply, CommitOutcome, CommitReply, CommitRequest, NodeId, NodeStatus, PathPage, PathView,
    PathsByPusherReply, PathsByPusherRequest, PeerView, PlanRequest, PushPlanReply, RemoveReply,
    RemoveRequest, UsageReply,
};
use attic_store::cache_name::CacheName;
use attic_store::hash::ChunkId;
use attic_store::store_path::{StorePath, StorePathHash};
use bytes::Bytes;
use reqwest::Method;
use serde_json::Value;

use super::declared::request;
use super::request::{ApiRequest, segment};
use super::{BytesWritten, Client, ClientError, Result};

/// Routes about the node itself.
impl Client {
    /// Like [`Client::status`], but cheaper: the node may reuse its last check of the S3 bucket.
    pub(crate) async fn recent_status(&self) -> Result<NodeStatus> {
        let call = request::status().query("recent=true");
        self.call(call).await?.json()
    }

    /// Like [`Client::about`], after the node has compared its clock with those of its peers.
    pub(crate) async fn about_with_clocks(&self) -> Result<NodeSummary> {
        let call = request::about().query("clock=true");
        self.call(call).await?.json()
    }

    pub(crate) async fn usage(&self) -> Result<UsageReply> {
        let call = request::brief_usage().query("reasons=true");
        self.call(call).await?.json()
    }

    /// The progress of a verification, join or rebuild; `None` if the node does not report it.
    pub(crate) async fn progress(&self) -> Option<OperationProgress> {
        self.operation_progress().await.ok()
    }

    /// Lists the paths that the node offers to members from its machine's Nix store, or would if sharing were on.
    pub(crate) async fn offered_paths(
        &self,
        with_builds: Option<bool>,
    ) -> Result<BTreeSet<StorePath>> {
        let query = with_builds.map_or_default(|builds| format!("builds={builds}"));
        self.call(request::shared_paths().query(&query))
            .await?
            .json()
    }

    pub(crate) async fn revoke_token(&self, revoke: &TokenRevoke) -> Result<Vec<Caveat>> {
        self.call(request::revoke_tokens(revoke)).await?.caveats()
    }
}

/// Routes about caches and pins.
impl Client {
    pub(crate) async fn diagnosis(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<PathDiagnosis> {
        let call = request::full_diagnosis(name, hash).query("brief=true");
        self.call(call).await?.json()
    }

    /// Finds the builds in a path's closure that only this machine has. That is slow, so `diagnosis` omits it.
    pub(crate) async fn builds_only_here(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<Option<UnreplicatedBuilds>> {
        Ok(self.full_diagnosis(name, hash).await?.only_here)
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
        self.call(request::path_page(name).query(query))
            .await?
            .json()
    }

    /// Whether the node knows of no path in the cache, on any member.
    pub(crate) async fn is_cache_empty(&self, name: &CacheName) -> Result<bool> {
        let matches: Value = self.call(request::search(name)).await?.json()?;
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
        let query = format!("limit=1&elsewhere=list{}", after.unwrap_or_default());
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
            let query = format!("limit=1&elsewhere=list&closure={with_closure}&of={list}");
            let page = self.paths(name, &query).await?;
            known.extend(page.absent.into_iter().map(|hash| (hash, None)));
            for view in page.paths {
                known.insert(*view.info.path.hash(), Some(view));
            }
            hashes.retain(|hash| !known.contains_key(hash));
        }
        Ok(known)
    }

    /// Returns `None` if the path is not in the cache.
    pub(crate) async fn path_details(
        &self,
        name: &CacheName,
        hash: &StorePathHash,
    ) -> Result<Option<PathStorageDetails>> {
        let report: Value = match self.call(request::path_report(name, hash)).await {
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
        let reply = self.call(request::remove_paths(name, request)).await?;
        let mut removal: RemoveReply = reply.json()?;
        if reply.response_lost && !request.dry_run {
            // The attempt whose response was lost may have removed the paths that are now reported as absent.
            removal.absent.clear();
        }
        Ok(removal)
    }

    pub(crate) async fn pushed_by(
        &self,
        name: &CacheName,
        subject: &str,
    ) -> Result<PathsByPusherReply> {
        let subject = subject.to_owned();
        self.pushed_by_subject(name, &PathsByPusherRequest { subject })
            .await
    }

    pub(crate) async fn pushes_of(
        &self,
        name: &CacheName,
        node: NodeId,
        since: u64,
    ) -> Result<MemberPushes> {
        let call = request::pushed_by_member(name, node).query(&format!("since={since}"));
        self.call(call).await?.json()
    }

    /// Removes a pin with all its revisions.
    pub async fn delete_pin(&self, name: &CacheName, pin: &str) -> Result<Vec<Caveat>> {
        self.call(request::unpin(name, pin)).await?.caveats()
    }
}

/// Routes about the cluster.
impl Client {
    /// The peers, and the node itself.
    pub(crate) async fn members(&self) -> Result<Vec<PeerView>> {
        self.call(request::peers().query("all=true")).await?.json()
    }

    /// Like `members`, but an administrator also queries each connected member for its health.
    pub(crate) async fn members_with_health(&self) -> Result<Vec<PeerView>> {
        let call = request::peers().query("all=true&verdicts=true");
        self.call(call).await?.json()
    }
}

/// Routes of a push session. The client sends a plan, splits NARs into chunks, uploads the missing ones, and commits.
impl Client {
    /// Opens a session, and learns which paths are missing. With `recheck`, the node first reads all NARs.
    pub async fn plan_push(&self, plan: &PlanRequest) -> Result<PushPlanReply> {
        let mut call = request::open_push(plan);
        if plan.recheck {
            call.idle_timeout = None;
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
            let from = format!("from={}", number * part_len);
            let call = request::put_chunk_list(session, path).query(&from);
            self.call(call.binary(vec![encode_ids(part).into()]))
                .await?;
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
        let mut call = request::put_chunks(session).binary(body);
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
        let mut call = request::commit(session);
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
    let name = hint.map(|path| segment(&path.to_string()).replace('+', "%2B"));
    let query = name.map_or_default(|name| format!("path={name}"));
    request::missing_chunks(session)
        .query(&query)
        .binary(vec![body.into()])
}

/// This keeps a request line below the 4 KiB that reverse proxies accept.
const HASHES_PER_URL: usize = 100;
/// A commit may be queued behind other large commits at the node.
const COMMIT_WAIT_MAX: Duration = Duration::from_mins(10);
/// Bytes of NAR per second that even a slow disk lets a node read and hash.
const COMMIT_SPEED_MIN: u64 = 10 << 20;
