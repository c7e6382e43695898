//! The routes of the node's API as typed methods. Their meaning is in [`attic_node_core::api`].

use std::collections::BTreeSet;
use std::time::Duration;

use attic_node_core::api::bucket::{
    BucketCheck, CollectReply, CollectRequest, DurableReply, DurableRequest,
};
use attic_node_core::api::cluster::{RebuildReply, RebuildRequest};
use attic_node_core::api::insight::{About, Progress};
use attic_node_core::api::sharing::{ShareChange, SharingStatus};
use attic_node_core::api::token::{
    TokenCreate, TokenCreated, TokenExchange, TokenInspect, TokenReport, TokenRevoke, TokenView,
};
use attic_node_core::api::wire::{
    CHUNK_PROOF_LEN, ChunkProof, commit_body, ids_body, parse_bitmap, proofs_body,
};
use attic_node_core::api::{
    AtticNars, CacheCreate, CachePatch, CacheView, ChunksReply, ClusterInit, ClusterMade,
    ClusterView, CommitReply, CommitRequest, GcReply, GcRequest, GcStatus, InviteReply,
    InviteRequest, JoinReply, JoinRequest, KeyImport, KeyRotate, LeaveReply, LeaveRequest, NodeId,
    Nothing, PathPage, PathView, PeerView, PinPut, PinView, PushPlan, PushSession, PushedByReply,
    PushedByRequest, RemoveReply, RemoveRequest, RevokeReply, Status, UsageReply, VerifyReply,
    VerifyRequest,
};
use attic_store::cache_name::CacheName;
use attic_store::hash::{ChunkId, NarHash};
use attic_store::store_path::{StorePath, StorePathHash};
use bytes::Bytes;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Call, Client, ClientError, Payload};
use crate::nix::realisations::Realisation;

impl Client {
    /// `GET status`
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.json(Call::new(Method::GET, "status")).await
    }

    /// `GET caches`
    pub async fn caches(&self) -> Result<Vec<CacheView>, ClientError> {
        self.json(Call::new(Method::GET, "caches")).await
    }

    /// `GET caches/{name}`
    pub async fn cache(&self, name: &CacheName) -> Result<CacheView, ClientError> {
        self.json(Call::new(Method::GET, of_cache(name, ""))).await
    }

    /// `POST caches`
    pub async fn create_cache(&self, create: &CacheCreate) -> Result<CacheView, ClientError> {
        self.json(
            Call::new(Method::POST, "caches")
                .payload(json(create)?)
                .once(),
        )
        .await
    }

    /// `PATCH caches/{name}`
    pub async fn patch_cache(
        &self,
        name: &CacheName,
        patch: &CachePatch,
    ) -> Result<CacheView, ClientError> {
        self.json(Call::new(Method::PATCH, of_cache(name, "")).payload(json(patch)?))
            .await
    }

    /// `DELETE caches/{name}`
    pub async fn destroy_cache(&self, name: &CacheName) -> Result<CacheView, ClientError> {
        self.json(Call::new(Method::DELETE, of_cache(name, "")).once())
            .await
    }

    /// `POST caches/{name}/key/import`
    pub async fn import_key(
        &self,
        name: &CacheName,
        key: &KeyImport,
    ) -> Result<CacheView, ClientError> {
        self.json(Call::new(Method::POST, of_cache(name, "/key/import")).payload(json(key)?))
            .await
    }

    /// `POST caches/{name}/key/rotate`
    pub async fn rotate_key(
        &self,
        name: &CacheName,
        rotate: &KeyRotate,
    ) -> Result<CacheView, ClientError> {
        let call = Call::new(Method::POST, of_cache(name, "/key/rotate"));
        self.json(call.once().payload(json(rotate)?)).await
    }

    /// `GET caches/{name}/paths`: whether the node holds no path of the cache.
    pub async fn is_empty(&self, name: &CacheName) -> Result<bool, ClientError> {
        let path = of_cache(name, "/paths?limit=1");
        let page: PathPage = self.json(Call::new(Method::GET, path)).await?;
        Ok(page.paths.is_empty())
    }

    async fn paths(
        &self,
        name: &CacheName,
        after: Option<StorePathHash>,
    ) -> Result<PathPage, ClientError> {
        let after = after
            .map(|after| format!("?after={after}"))
            .unwrap_or_default();
        self.json(Call::new(
            Method::GET,
            of_cache(name, &format!("/paths{after}")),
        ))
        .await
    }

    /// `GET caches/{name}/paths`, all pages: passes every path to `visit`, ordered by hash part.
    ///
    /// **Errors**: stops at the first error from the node or from `visit`.
    pub async fn for_each_path<E: From<ClientError>>(
        &self,
        name: &CacheName,
        mut visit: impl FnMut(PathView) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut after = None;
        loop {
            let page = self.paths(name, after).await?;
            page.paths.into_iter().try_for_each(&mut visit)?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// `POST caches/{name}/remove`
    pub async fn remove(
        &self,
        name: &CacheName,
        request: &RemoveRequest,
    ) -> Result<RemoveReply, ClientError> {
        let call = Call::new(Method::POST, of_cache(name, "/remove")).payload(json(request)?);
        let (body, answer_lost) = self.call_noting_loss(&call).await?;
        let mut reply: RemoveReply =
            serde_json::from_slice(&body).map_err(|error| unintelligible(&call, error))?;
        if answer_lost && !request.dry_run {
            // The attempt whose answer was lost may have removed them.
            reply.absent.clear();
        }
        Ok(reply)
    }

    /// `POST caches/{name}/pushed-by`
    pub async fn pushed_by(
        &self,
        name: &CacheName,
        request: &PushedByRequest,
    ) -> Result<PushedByReply, ClientError> {
        let call = Call::new(Method::POST, of_cache(name, "/pushed-by"));
        self.json(call.payload(json(request)?)).await
    }

    /// `POST caches/{name}/attic-nars`
    pub async fn note_attic_nars(
        &self,
        name: &CacheName,
        nars: &AtticNars,
    ) -> Result<(), ClientError> {
        let call = Call::new(Method::POST, of_cache(name, "/attic-nars"));
        self.call(&call.payload(json(nars)?)).await.map(drop)
    }

    /// `GET tokens`
    pub async fn tokens(&self) -> Result<Vec<TokenView>, ClientError> {
        self.json(Call::new(Method::GET, "tokens")).await
    }

    /// `POST tokens`
    pub async fn create_token(&self, create: &TokenCreate) -> Result<TokenCreated, ClientError> {
        let call = Call::new(Method::POST, "tokens").once();
        self.json(call.payload(json(create)?)).await
    }

    /// `POST tokens/exchange`
    pub async fn exchange_token(&self, token: String) -> Result<TokenCreated, ClientError> {
        let call = Call::new(Method::POST, "tokens/exchange");
        self.json(call.payload(json(&TokenExchange { token })?))
            .await
    }

    /// `POST tokens/inspect`
    pub async fn inspect_token(&self, token: String) -> Result<TokenReport, ClientError> {
        let call = Call::new(Method::POST, "tokens/inspect");
        self.json(call.payload(json(&TokenInspect { token })?))
            .await
    }

    /// `POST tokens/revoke`
    pub async fn revoke_token(&self, revoke: &TokenRevoke) -> Result<(), ClientError> {
        let call = Call::new(Method::POST, "tokens/revoke").payload(json(revoke)?);
        self.call(&call).await.map(drop)
    }

    /// `GET caches/{name}/pins`
    pub async fn pins(&self, name: &CacheName) -> Result<Vec<PinView>, ClientError> {
        self.json(Call::new(Method::GET, of_cache(name, "/pins")))
            .await
    }

    /// `PUT caches/{name}/pins/{pin}`
    pub async fn put_pin(
        &self,
        name: &CacheName,
        pin: &str,
        put: &PinPut,
    ) -> Result<PinView, ClientError> {
        let path = of_cache(name, &format!("/pins/{}", segment(pin)));
        self.json(Call::new(Method::PUT, path).payload(json(put)?))
            .await
    }

    /// `DELETE caches/{name}/pins/{pin}`
    pub async fn delete_pin(&self, name: &CacheName, pin: &str) -> Result<(), ClientError> {
        let path = of_cache(name, &format!("/pins/{}", segment(pin)));
        self.call(&Call::new(Method::DELETE, path)).await.map(drop)
    }

    /// `GET usage`. Scans every path; no timeout.
    pub async fn usage(&self) -> Result<UsageReply, ClientError> {
        self.json(Call::new(Method::GET, "usage").silence_max(None))
            .await
    }

    /// The node's health and caches, as far as this client may see them.
    pub async fn about(&self) -> Result<About, ClientError> {
        self.json(Call::new(Method::GET, "about")).await
    }

    /// Like [`Client::about`], after the node has compared its clock with those of its peers.
    pub async fn about_with_clocks(&self) -> Result<About, ClientError> {
        self.json(
            Call::new(Method::GET, "about?clock=true")
                .once()
                .silence_max(Some(Duration::from_secs(15))),
        )
        .await
    }

    /// Has the node make a tiny new path that Nix can substitute.
    pub async fn sample(&self, cache: &CacheName) -> Result<StorePath, ClientError> {
        self.json(Call::new(Method::POST, of_cache(cache, "/sample")).payload(json(&Nothing {})?))
            .await
    }

    /// A dry run of the next collection of the node's disk.
    pub async fn next_collection(&self) -> Result<GcReply, ClientError> {
        self.json(Call::new(Method::GET, "gc/next")).await
    }

    /// The progress of a verification or rebuild; `None` if the node does not report it.
    pub async fn progress(&self) -> Option<Progress> {
        self.json(Call::new(Method::GET, "progress")).await.ok()
    }

    /// The state of Nix store sharing.
    pub async fn sharing(&self) -> Result<SharingStatus, ClientError> {
        self.json(Call::new(Method::GET, "nix-store")).await
    }

    /// Starts, stops or pauses the sharing of the node's Nix store.
    pub async fn change_sharing(&self, change: ShareChange) -> Result<SharingStatus, ClientError> {
        self.json(Call::new(Method::POST, "nix-store").payload(json(&change)?))
            .await
    }

    /// The paths of the node's Nix store that are offered, or would be.
    pub async fn offered_paths(&self) -> Result<BTreeSet<StorePath>, ClientError> {
        self.json(Call::new(Method::GET, "nix-store/paths")).await
    }

    /// `GET gc`
    pub async fn gc_status(&self) -> Result<GcStatus, ClientError> {
        self.json(Call::new(Method::GET, "gc")).await
    }

    /// `POST gc`. Returns when the collection finishes; no timeout.
    pub async fn gc(&self, request: &GcRequest) -> Result<GcReply, ClientError> {
        let call = Call::new(Method::POST, "gc").payload(json(request)?);
        self.json(call.silence_max(None)).await
    }

    /// `POST verify`. Returns when all data has been read; no timeout.
    pub async fn verify(&self, request: &VerifyRequest) -> Result<VerifyReply, ClientError> {
        let call = Call::new(Method::POST, "verify").payload(json(request)?);
        self.json(call.silence_max(None)).await
    }

    /// `GET cluster`
    pub async fn cluster(&self) -> Result<ClusterView, ClientError> {
        self.json(Call::new(Method::GET, "cluster")).await
    }

    /// `POST cluster/init`
    pub async fn init_cluster(&self, init: &ClusterInit) -> Result<ClusterMade, ClientError> {
        self.json(
            Call::new(Method::POST, "cluster/init")
                .payload(json(init)?)
                .once(),
        )
        .await
    }

    /// `POST cluster/rebuild`. Returns once the whole bucket has been scanned.
    pub async fn rebuild_cluster(
        &self,
        request: &RebuildRequest,
    ) -> Result<RebuildReply, ClientError> {
        let call = Call::new(Method::POST, "cluster/rebuild").payload(json(request)?);
        self.json(call.once().silence_max(None)).await
    }

    /// `POST bucket/check`. Returns once all checks have run.
    pub async fn check_bucket(&self) -> Result<BucketCheck, ClientError> {
        let call = Call::new(Method::POST, "bucket/check").payload(json(&Nothing {})?);
        self.json(call.silence_max(None)).await
    }

    /// `POST bucket/collect`. Returns when the collection finishes.
    pub async fn collect_bucket(
        &self,
        request: &CollectRequest,
    ) -> Result<CollectReply, ClientError> {
        let call = Call::new(Method::POST, "bucket/collect").payload(json(request)?);
        self.json(call.once().silence_max(None)).await
    }

    /// `POST bucket/durable`. Returns when all paths are durable or the wait times out.
    pub async fn await_durable(
        &self,
        request: &DurableRequest,
    ) -> Result<DurableReply, ClientError> {
        let call = Call::new(Method::POST, "bucket/durable").payload(json(request)?);
        self.json(call.silence_max(None)).await
    }

    /// `POST cluster/invites`
    pub async fn invite(&self, request: &InviteRequest) -> Result<InviteReply, ClientError> {
        self.json(
            Call::new(Method::POST, "cluster/invites")
                .payload(json(request)?)
                .once(),
        )
        .await
    }

    /// `POST cluster/join`. The node tries every address of the ticket before it gives up.
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinReply, ClientError> {
        self.json(
            Call::new(Method::POST, "cluster/join")
                .payload(json(request)?)
                .once(),
        )
        .await
    }

    /// `POST cluster/leave`. Returns once data held only by this node has been handed off, or the
    /// handoff times out.
    pub async fn leave(&self, request: LeaveRequest) -> Result<LeaveReply, ClientError> {
        let call = Call::new(Method::POST, "cluster/leave").payload(json(&request)?);
        self.json(call.once().silence_max(None)).await
    }

    /// `GET peers`
    pub async fn peers(&self) -> Result<Vec<PeerView>, ClientError> {
        self.json(Call::new(Method::GET, "peers")).await
    }

    /// `POST peers/{node}/revoke`
    pub async fn revoke(&self, node: &NodeId) -> Result<RevokeReply, ClientError> {
        let path = format!("peers/{node}/revoke");
        self.json(Call::new(Method::POST, path).payload(json(&Nothing {})?))
            .await
    }

    /// `POST push`. With `recheck`, waits without a timeout until the node has read all NARs.
    pub async fn plan(&self, plan: &PushPlan) -> Result<PushSession, ClientError> {
        let call = Call::new(Method::POST, "push").payload(json(plan)?);
        let call = match plan.recheck {
            true => call.silence_max(None),
            false => call,
        };
        self.json(call).await
    }

    /// `PUT push/{session}/list/{hash}`: all chunk ids of a path, in bodies of at most `body_max`
    /// bytes.
    pub async fn list(
        &self,
        session: &str,
        path: &StorePathHash,
        ids: &[ChunkId],
        body_max: usize,
    ) -> Result<(), ClientError> {
        let part_len = (body_max / 32).max(1);
        for (number, part) in ids.chunks(part_len).enumerate() {
            let from = number * part_len;
            let route = format!("push/{session}/list/{path}?from={from}");
            let body = Payload::Binary(vec![ids_body(part).into()]);
            let call = Call::new(Method::PUT, route).payload(body);
            self.call(&call).await?;
        }
        Ok(())
    }

    /// `POST push/{session}/missing`: for each id, whether the node wants its bytes.
    pub async fn missing(
        &self,
        session: &str,
        hint: Option<&StorePath>,
        ids: &[ChunkId],
    ) -> Result<Vec<bool>, ClientError> {
        self.bitmap(missing(session, hint, ids_body(ids)), ids.len())
            .await
    }

    /// Like `missing`, for sessions whose grant requires proofs.
    pub async fn missing_or_unproven(
        &self,
        session: &str,
        hint: Option<&StorePath>,
        proofs: &[ChunkProof],
    ) -> Result<Vec<bool>, ClientError> {
        self.bitmap(missing(session, hint, proofs_body(proofs)), proofs.len())
            .await
    }

    async fn bitmap(&self, call: Call, count: usize) -> Result<Vec<bool>, ClientError> {
        let bitmap = self.call(&call).await?;
        parse_bitmap(&bitmap, count).map_err(|error| unintelligible(&call, error))
    }

    /// `PUT push/{session}/chunks`: records in the [`attic_node_core::api::wire`] format.
    pub async fn put_chunks(
        &self,
        session: &str,
        records: Vec<Bytes>,
    ) -> Result<ChunksReply, ClientError> {
        let call = Call::new(Method::PUT, format!("push/{session}/chunks"));
        let call = call.payload(Payload::Binary(records));
        // Probe whether the session still exists. The zeros parse as two ids or one proof, for
        // nonexistent chunks.
        let question = missing(session, None, vec![0; CHUNK_PROOF_LEN]);
        self.json(call.asks_first(question)).await
    }

    /// `POST push/{session}/commit`. The node reads and hashes `nar_bytes` before it answers.
    ///
    /// **Errors**: also [`ClientError::Unintelligible`] when the reply is not about these paths.
    pub async fn commit<'a>(
        &self,
        session: &str,
        request: &CommitRequest,
        ids: impl IntoIterator<Item = &'a ChunkId>,
        nar_bytes: u64,
    ) -> Result<CommitReply, ClientError> {
        let call = Call::new(Method::POST, format!("push/{session}/commit"));
        let body = commit_body(request, ids).map_err(|error| unintelligible(&call, error))?;
        let silence_max = COMMIT_WAIT_MAX + Duration::from_secs(nar_bytes / COMMIT_SPEED_MIN);
        let call = call
            .payload(Payload::Binary(vec![body.into()]))
            .silence_max(Some(silence_max));
        let reply: CommitReply = self.json(call.clone()).await?;
        let answered = reply.results.iter().map(|result| &result.path);
        if answered.eq(request.paths.iter().map(|path| path.info.path.hash())) {
            return Ok(reply);
        }
        Err(ClientError::Unintelligible {
            what: call.describe(),
            source: None,
        })
    }

    /// `DELETE push/{session}`
    pub async fn end_session(&self, session: &str) -> Result<(), ClientError> {
        let path = format!("push/{session}");
        self.call(&Call::new(Method::DELETE, path)).await.map(drop)
    }

    /// `PUT /{cache}/log/{derivation}`: a build log as a zstd frame.
    pub async fn put_log(
        &self,
        cache: &CacheName,
        derivation: &StorePath,
        log: Vec<u8>,
    ) -> Result<(), ClientError> {
        let name = format!("log/{}", segment(&derivation.to_string()));
        let path = format!("{}/{name}", segment(cache.as_str()));
        let call = Call::put_object(path, Payload::ZstdText([log.into()]));
        self.call(&call).await.map(drop)
    }

    /// `PUT /{cache}/debuginfo/{id}.debug`: which `member` of which NAR holds the debug information
    /// of a build id.
    pub async fn put_debug_info(
        &self,
        cache: &CacheName,
        build_id: &str,
        nar_hash: &NarHash,
        member: &str,
    ) -> Result<(), ClientError> {
        let path = format!("{}/debuginfo/{build_id}.debug", segment(cache.as_str()));
        // The node names NARs by hash, so the URL is known before the path is pushed.
        let archive = format!("../nar/{}.nar.zst", nar_hash.nix32());
        let body = json(&serde_json::json!({ "archive": archive, "member": member }))?;
        self.call(&Call::put_object(path, body)).await.map(drop)
    }

    /// `PUT /{cache}/{name}`: the output path of a content-addressed derivation.
    pub async fn put_realisation(
        &self,
        cache: &CacheName,
        realisation: &Realisation,
    ) -> Result<(), ClientError> {
        let name = realisation.object.split('/').map(segment);
        let name = name.collect::<Vec<_>>().join("/");
        let path = format!("{}/{name}", segment(cache.as_str()));
        let call = Call::put_object(path, json(&realisation.text)?);
        self.call(&call).await.map(drop)
    }

    async fn json<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        let body = self.call(&call).await?;
        serde_json::from_slice(&body).map_err(|error| unintelligible(&call, error))
    }
}

/// With a `hint` the node looks for the chunks in its own Nix store.
fn missing(session: &str, hint: Option<&StorePath>, body: Vec<u8>) -> Call {
    let query =
        hint.map(|path| format!("?path={}", segment(&path.to_string()).replace('+', "%2B")));
    Call::new(
        Method::POST,
        format!("push/{session}/missing{}", query.unwrap_or_default()),
    )
    .payload(Payload::Binary(vec![body.into()]))
}

fn of_cache(name: &CacheName, rest: &str) -> String {
    format!("caches/{}{rest}", segment(name.as_str()))
}

/// `text` as one segment of a URL's path: all but unreserved characters escaped.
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

fn json(value: &impl Serialize) -> Result<Payload, ClientError> {
    let text = serde_json::to_vec(value).map_err(|source| ClientError::Unintelligible {
        what: "write request".to_owned(),
        source: Some(source.into()),
    })?;
    Ok(Payload::Json([text.into()]))
}

fn unintelligible(
    call: &Call,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> ClientError {
    ClientError::Unintelligible {
        what: call.describe(),
        source: Some(source.into()),
    }
}

/// A commit may be queued behind other large commits at the node.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(600);
/// Bytes of NAR per second that even a slow disk lets a node read and hash.
const COMMIT_SPEED_MIN: u64 = 10 << 20;
