//! Delegates signing to another node when this node lacks the cache's key.
//!
//! A client may push with its token to any member that reads the cache. A member without the key
//! stores the NAR and forwards the path and token to a signer. The signer checks the token as if it
//! were presented directly, reads the whole NAR from the requester ([`Mesh::transfer`]), verifies
//! it, then signs and publishes the path. So a signer signs only data it has read, and the
//! requester must have every byte: knowing the hash of a NAR on the signer is not enough. The key
//! never moves.
//!
//! Tokens are secrets. A token is sent only to its issuer and to nodes that gain no rights from it.
//!
//! The signer always replies promptly. The requester polls until the work is done or times out.
//!
//! The two sides depend on each other, so both are in this file: first the requester, then the
//! signer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, REQUEST_LEN_MAX};
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::network::RequestError;
use attic_p2p::placement::rank;
use attic_p2p::record::{PathRecord, Record};
use attic_store::{CacheName, ImportError, Lease, NarHash, PathInfo, Store, StorePath};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::app::App;
use crate::auth::Caller;
use crate::auth::rights::{CacheRights, Rights};
use crate::auth::token::{Issuer, Token, TokenError, TokenText};
use crate::caches::Cache;
use crate::http::error::{Failure, Kind};
use crate::mesh::Mesh;
use crate::mesh::pull::{Pull, Transfer};
use crate::mesh::query::{Query, Reply};
use crate::publish::{Arrival, PublishError, is_signed};
use crate::sys::decode::{Decoder, Encoding};
use crate::sys::pipe::BodyReader;
use crate::sys::task::blocking;

/// Asks for a path to be signed and published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignRequest {
    pub(crate) cache: CacheId,
    /// The pushing client's token.
    pub(crate) token: TokenText,
    /// The path record in wire form. Its NAR can be pulled from the requester.
    pub(crate) path: Bytes,
    /// Whether the path replaces different contents; see [`Arrival`].
    pub(crate) replaces: bool,
}

/// The status of a signing request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignReply {
    /// In progress; ask again.
    Working,
    /// Published. Holds the signed record in wire form.
    Signed(Bytes),
    /// Refused, with the reason.
    Refused(String),
    /// The node does not sign for this requester or token.
    NotHere,
    /// A temporary failure, with the reason.
    Failed(String),
}

/// Paths that nodes sign for each other.
pub(crate) struct Signings {
    /// Running jobs for peers.
    jobs: Mutex<BTreeMap<JobKey, watch::Receiver<SignReply>>>,
    /// Reference counts of the NARs that each signer may read.
    lent: Mutex<BTreeMap<(NodeId, NarHash), usize>>,
    /// One permit per client request that needs remote signing.
    requests: Arc<Semaphore>,
}

impl Default for Signings {
    fn default() -> Signings {
        Signings {
            jobs: Mutex::default(),
            lent: Mutex::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }
}

/// The requester and the hash of its request.
type JobKey = (NodeId, [u8; 32]);

impl Signings {
    /// Lets a node read a NAR for as long as the loan lives.
    fn lend(&self, node: NodeId, nar: NarHash) -> Loan<'_> {
        *self.lent().entry((node, nar)).or_default() += 1;
        Loan {
            signings: self,
            key: (node, nar),
        }
    }

    /// Whether `node` may read the NAR in order to sign it.
    pub(crate) fn is_lent(&self, node: NodeId, nar: &NarHash) -> bool {
        self.lent().contains_key(&(node, *nar))
    }

    /// Runs a blocking job and publishes its reply. Always removes the entry, which would otherwise
    /// report `Working` forever.
    async fn run(
        &self,
        key: JobKey,
        tell: watch::Sender<SignReply>,
        work: impl FnOnce() -> SignReply + Send + 'static,
    ) {
        let reply = spawn_blocking(work).await;
        // A panic is already logged.
        let failed = |_| SignReply::Failed("the node failed; its log says why".to_owned());
        tell.send_replace(reply.unwrap_or_else(failed));
        self.jobs().remove(&key);
    }

    fn lent(&self) -> MutexGuard<'_, BTreeMap<(NodeId, NarHash), usize>> {
        self.lent.lock()
    }

    fn jobs(&self) -> MutexGuard<'_, BTreeMap<JobKey, watch::Receiver<SignReply>>> {
        self.jobs.lock()
    }
}

/// A NAR that one node may read.
struct Loan<'a> {
    signings: &'a Signings,
    key: (NodeId, NarHash),
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let mut lent = self.signings.lent();
        if let Some(count) = lent.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                lent.remove(&self.key);
            }
        }
    }
}

/// The outcome of publishing a client's paths.
#[must_use = "paths that need remote signing are not published yet"]
pub(crate) enum Publication {
    /// The local results, in input order.
    Over(Vec<Result<(), PublishError>>),
    /// Another node must sign the paths first.
    Unsigned(Asking, Vec<PathInfo>),
}

impl Publication {
    /// The result for each path, in input order. Waits for the signers, so the caller must hold
    /// nothing that other tasks wait for. Signing starts at the first poll and continues if the
    /// future is dropped.
    pub(crate) async fn results(self) -> Vec<Result<(), PublishError>> {
        match self {
            Publication::Over(results) => results,
            Publication::Unsigned(asking, infos) => asking.results(infos).await,
        }
    }
}

impl App {
    /// Publishes the caller's paths like
    /// [`Publisher::publish`](crate::publish::Publisher::publish). Without the cache's key, defers
    /// to signers that trust the caller's token. Blocks, but never on another node.
    pub(crate) fn publish(
        self: &Arc<App>,
        caller: &Caller,
        cache: &Arc<Cache>,
        infos: Vec<PathInfo>,
        arrival: Arrival,
    ) -> Publication {
        // Local publishing checks the quota again. Remotely signed pushes may exceed it together,
        // so that no request has to wait for a signer.
        let noted = self.publisher.check_quota(cache, &infos);
        let noted = noted.and_then(|()| self.note_pusher(caller, cache, &infos));
        if let Err(error) = noted {
            return Publication::Over(infos.iter().map(|_| Err(error.clone())).collect());
        }
        let shared = cache.settings.shared_as.zip(self.mesh.get());
        match (caller, shared) {
            (Caller::Holder(token), Some((id, mesh))) if cache.secret.is_none() => {
                let lease = self.store.lease();
                self.store
                    .hold(&lease, infos.iter().map(|info| info.nar_hash));
                // Use the stored sizes, not the claimed ones.
                let stored = |info: &PathInfo| Some(self.store.nar(&info.nar_hash).ok()??.nar_size);
                let nar_bytes: u64 = infos.iter().filter_map(stored).sum();
                let asking = Asking {
                    app: Arc::clone(self),
                    mesh,
                    cache: Arc::clone(cache),
                    id,
                    token: token.clone(),
                    replaces: arrival == Arrival::Pushed,
                    lease,
                    time_max: TIME_MIN + Duration::from_secs(nar_bytes / SPEED_MIN),
                };
                Publication::Unsigned(asking, infos)
            }
            _ => Publication::Over(self.publisher.publish(cache, infos, arrival)),
        }
    }
}

/// One caller's request for remote signing.
pub(crate) struct Asking {
    app: Arc<App>,
    mesh: Arc<Mesh>,
    cache: Arc<Cache>,
    id: CacheId,
    token: Box<Token>,
    replaces: bool,
    /// Protects the NARs from collection.
    lease: Lease,
    /// Time limit for all paths together.
    time_max: Duration,
}

/// A path and its index in the caller's list.
type Placed = (usize, PathInfo);

impl Asking {
    /// Signs in a mesh task, so that a client that gives up and retries keeps the progress.
    async fn results(self, infos: Vec<PathInfo>) -> Vec<Result<(), PublishError>> {
        let (mesh, count) = (Arc::clone(&self.mesh), infos.len());
        let not_now = |why: &str| vec![Err(PublishError::NotNow(why.to_owned())); count];
        let Ok(permit) = Arc::clone(&mesh.signings.requests).try_acquire_owned() else {
            return not_now("too many pushes wait for nodes with the key of their cache");
        };
        let (tell, told) = oneshot::channel();
        mesh.spawn(async move {
            let _permit = permit;
            // The client may be gone.
            let _ = tell.send(self.all(infos).await);
        });
        told.await
            .unwrap_or_else(|_| not_now("the node stopped asking for signatures"))
    }

    /// Has the paths signed, references first, and stores them. Results are in the order of
    /// `infos`.
    async fn all(&self, infos: Vec<PathInfo>) -> Vec<Result<(), PublishError>> {
        let name = &self.cache.name;
        let late = format!("no node with the key of cache {name} signed it in time");
        let late: Result<(), PublishError> = Err(PublishError::NotNow(late));
        let mut results = vec![late; infos.len()];
        // Unfinished paths keep the timeout error.
        let _ = timeout(self.time_max, self.in_turn(infos, &mut results)).await;
        results
    }

    /// Stops at the first temporary failure. The remaining paths get the same error.
    async fn in_turn(&self, infos: Vec<PathInfo>, results: &mut [Result<(), PublishError>]) {
        let mut left: Vec<Placed> = infos.into_iter().enumerate().collect();
        let mut refused: BTreeSet<StorePath> = BTreeSet::new();
        while !left.is_empty() {
            let (mut now, later) = part(left);
            left = later;
            while !now.is_empty() {
                let rest = now.split_off(now.len().min(AT_ONCE));
                let group = std::mem::replace(&mut now, rest);
                let before = &refused;
                let asked = group.into_iter().map(|(place, info)| async move {
                    let path = info.path.clone();
                    (place, path, self.one(info, before).await)
                });
                let signed = join_all(asked).await;
                let mut outage = None;
                for (place, path, result) in signed {
                    if let Err(error) = &result {
                        refused.insert(path);
                        outage = outage.or(error.is_passing().then(|| error.clone()));
                    }
                    results[place] = result;
                }
                if let Some(error) = outage {
                    for (place, _) in now.iter().chain(&left) {
                        results[*place] = Err(error.clone());
                    }
                    return;
                }
            }
        }
    }

    /// Tries each signer in turn until one signs the path.
    async fn one(&self, info: PathInfo, refused: &BTreeSet<StorePath>) -> Result<(), PublishError> {
        let mut references = info.references.iter();
        if let Some(path) = references.find(|path| refused.contains(*path)) {
            let why = format!("it refers to {path}, which was not taken");
            return Err(PublishError::NotSigned(why));
        }
        let question = self.question(&info).await?;
        let (signers, is_one_away) = self.signers().await?;
        let (mut outage, mut refusal) = (None, None);
        for signer in signers {
            let answer = {
                let _loan = self.mesh.signings.lend(signer, info.nar_hash);
                self.ask(signer, &question).await
            };
            match answer {
                Some(SignReply::Signed(record)) => {
                    if let Some(signed) = signed(&self.cache, &info, &record) {
                        return self.keep(signed).await;
                    }
                    outage = outage.or(Some(self.unanswered()));
                }
                // A refusal by the token's issuer is final.
                Some(SignReply::Refused(why)) if self.token.issuer == Issuer::Node(signer) => {
                    return Err(PublishError::NotSigned(why));
                }
                Some(SignReply::Refused(why)) => {
                    refusal = refusal.or(Some(PublishError::NotSigned(why)));
                }
                Some(SignReply::Failed(why)) => {
                    let why = format!("the signing node failed: {why}");
                    outage = Some(PublishError::NotNow(why));
                }
                Some(SignReply::NotHere) => {}
                Some(SignReply::Working) | None => {
                    outage = outage.or(Some(self.unanswered()));
                }
            }
        }
        // An unreachable signer might accept a path that another refused.
        Err(outage.or(refusal).unwrap_or_else(|| match is_one_away {
            true => self.unanswered(),
            false => self.no_key(),
        }))
    }

    /// Encodes the signing request for a path.
    async fn question(&self, info: &PathInfo) -> Result<Bytes, PublishError> {
        let (store, id, wanted) = (self.app.store.clone(), self.id, info.clone());
        let record = blocking(move || record_of(&store, id, wanted)).await?;
        let too_long = || PublishError::NotSigned(TOO_LONG.to_owned());
        let path = Record::Path(record).encode().map_err(|_| too_long())?;
        let request = SignRequest {
            cache: self.id,
            token: self.token.text.clone(),
            path: path.into(),
            replaces: self.replaces,
        };
        let question = Query::Sign(request).encode();
        match question.len() > REQUEST_LEN_MAX {
            true => Err(too_long()),
            false => Ok(question),
        }
    }

    /// Returns the members that may have the key and see the token, in request order, and whether
    /// any is unreachable. The order is the same for all paths, which keeps a closure on one node.
    ///
    /// **Errors**: no member may both have the key and see the token.
    async fn signers(&self) -> Result<(Vec<NodeId>, bool), PublishError> {
        let (view, me, cache) = (self.mesh.view.clone(), self.mesh.me, self.id);
        let find = move || {
            let members = view.members().into_iter().map(|member| member.node);
            let writers = members.filter(|node| *node != me && view.may_write(*node, cache));
            rank(cache.as_bytes(), writers)
        };
        let writers = blocking(find).await;
        let shown = shown_to(&self.token, &self.cache.name, writers);
        if shown.is_empty() {
            return Err(self.no_key());
        }
        let peers = self.mesh.network.peers().into_iter();
        let direct = peers.filter(|peer| !peer.relayed).map(|peer| peer.node);
        let direct: BTreeSet<NodeId> = direct.collect();
        let (mut signers, away): (Vec<_>, Vec<_>) =
            shown.into_iter().partition(|node| direct.contains(node));
        signers.truncate(SIGNERS_MAX);
        Ok((signers, !away.is_empty()))
    }

    /// Polls a signer for its final reply. `None` if it stops responding.
    async fn ask(&self, signer: NodeId, question: &Bytes) -> Option<SignReply> {
        let mut failures = 0;
        loop {
            let answer = self.mesh.network.request(signer, question.clone()).await;
            match answer.map(|answer| Reply::decode(&answer)) {
                Ok(Some(Reply::Sign(SignReply::Working))) | Err(RequestError::TooMany) => {
                    failures = 0;
                }
                Ok(Some(Reply::Sign(reply))) => return Some(reply),
                Err(_) if failures < FAILURES_MAX => failures += 1,
                Ok(_) | Err(_) => return None,
            }
            sleep(PAUSE).await;
        }
    }

    /// Stores a path that another node signed and published.
    async fn keep(&self, info: PathInfo) -> Result<(), PublishError> {
        let (app, mesh) = (Arc::clone(&self.app), Arc::clone(&self.mesh));
        let (cache, id, lease) = (Arc::clone(&self.cache), self.id, self.lease.clone());
        let keep = move || -> Result<(), PublishError> {
            // Keep the lease even if the caller is cancelled.
            let _lease = lease;
            let nar = info.nar_hash;
            if app.publisher.keep(&cache, info)? {
                mesh.announcer.hold(&cache, id, &nar);
            }
            Ok(())
        };
        blocking(keep).await
    }

    /// The temporary error for when no signer replied.
    fn unanswered(&self) -> PublishError {
        let (name, hint) = (&self.cache.name, self.hint());
        PublishError::NotNow(format!(
            "no node with the key of cache {name} answered{hint}"
        ))
    }

    /// The error for when there is no signer.
    fn no_key(&self) -> PublishError {
        let no_key = PublishError::NoKey(self.cache.name.clone());
        PublishError::NotSigned(format!("{no_key}{}", self.hint()))
    }

    /// An explanation to append if the token's scope restricts the choice of signers.
    fn hint(&self) -> &'static str {
        match is_good_for_no_more(&self.token.caches, &self.cache.name) {
            true => "",
            false => "; a token that is good for more is shown only to the node that issued it",
        }
    }
}

/// Accepts a signer's record if it matches `asked` and is signed by a key of the cache. Different
/// contents could expose another cache's NAR to this cache's readers.
fn signed(cache: &Cache, asked: &PathInfo, record: &[u8]) -> Option<PathInfo> {
    let Ok(Record::Path(record)) = Record::decode(record) else {
        return None;
    };
    let store_dir = &cache.settings.store_dir;
    let is_same = record.info.fingerprint(store_dir) == asked.fingerprint(store_dir);
    (is_same && is_signed(cache, &record.info)).then_some(record.info)
}

/// Splits `left` into the paths that reference no other path in it, and the rest.
fn part(left: Vec<Placed>) -> (Vec<Placed>, Vec<Placed>) {
    let waiting: BTreeSet<_> = left.iter().map(|(_, info)| info.path.clone()).collect();
    let waits = |info: &PathInfo| {
        let mut others = info.references.iter().filter(|path| **path != info.path);
        others.any(|path| waiting.contains(path))
    };
    let (later, now): (Vec<_>, Vec<_>) = left.into_iter().partition(|(_, info)| waits(info));
    match now.is_empty() {
        // A reference cycle, which no real store has.
        true => (later, now),
        false => (now, later),
    }
}

/// The writers that may see the token. Its issuer already knows it and comes first.
fn shown_to(token: &Token, cache: &CacheName, mut writers: Vec<NodeId>) -> Vec<NodeId> {
    let is_issuer = |node: &NodeId| token.issuer == Issuer::Node(*node);
    match is_good_for_no_more(&token.caches, cache) {
        true => writers.sort_by_key(|node| !is_issuer(node)),
        false => writers.retain(is_issuer),
    }
    writers
}

/// Whether `rights` grant nothing beyond those of a writer of the cache.
fn is_good_for_no_more(rights: &CacheRights, cache: &CacheName) -> bool {
    let of_writer = Rights {
        pull: true,
        push: true,
        delete: true,
        ..Rights::NONE
    };
    let mut given = rights.entries().iter().filter(|(_, given)| given.is_any());
    given.all(|(pattern, given)| {
        pattern.as_str() == cache.as_str() && given.and(of_writer) == *given
    })
}

/// Builds the record of a path whose NAR is stored locally.
fn record_of(store: &Store, cache: CacheId, info: PathInfo) -> Result<PathRecord, PublishError> {
    let nar = store.nar(&info.nar_hash)?;
    let manifest = store.manifest(&info.nar_hash)?;
    let (nar, manifest) = nar.zip(manifest).ok_or(PublishError::NarAbsent)?;
    Ok(PathRecord {
        cache,
        info,
        file_hash: nar.file_hash,
        file_size: nar.file_size,
        manifest: ManifestId::of(&manifest.encode()),
        // Constant, so that a retry is identical and finds the running job.
        used_at: UnixTime(0),
        renews: Vec::new(),
    })
}

impl Mesh {
    /// Signs and publishes a peer's path, if the forwarded token allows it on this node.
    pub(crate) async fn sign_for(
        self: &Arc<Mesh>,
        app: &Arc<App>,
        from: NodeId,
        request: SignRequest,
    ) -> SignReply {
        let Some(mut job) = self.signing_job(app, from, request) else {
            return SignReply::Working;
        };
        let done = job.wait_for(|reply| *reply != SignReply::Working);
        match timeout(PATIENCE, done).await {
            Ok(Ok(reply)) => reply.clone(),
            _ => SignReply::Working,
        }
    }

    /// Finds or starts the job for a request. `None` if the requester has too many jobs.
    fn signing_job(
        self: &Arc<Mesh>,
        app: &Arc<App>,
        from: NodeId,
        request: SignRequest,
    ) -> Option<watch::Receiver<SignReply>> {
        let question = Query::Sign(request.clone()).encode();
        let key = (from, *blake3::hash(&question).as_bytes());
        let mut jobs = self.signings.jobs();
        if let Some(job) = jobs.get(&key) {
            return Some(job.clone());
        }
        if jobs.keys().filter(|(node, _)| *node == from).count() >= JOBS_MAX {
            return None;
        }
        let (tell, job) = watch::channel(SignReply::Working);
        jobs.insert(key, job.clone());
        drop(jobs);
        let (app, mesh) = (Arc::clone(app), Arc::clone(self));
        self.spawn(async move {
            let working = Arc::clone(&mesh);
            let work = move || {
                let signed = working.sign(&app, from, &request);
                signed.map_or_else(|reply| reply, SignReply::Signed)
            };
            mesh.signings.run(key, tell, work).await;
        });
        Some(job)
    }

    /// Blocks until the path is published, and returns its encoded record.
    ///
    /// **Errors**: the reply to send instead.
    fn sign(
        self: &Arc<Mesh>,
        app: &App,
        from: NodeId,
        request: &SignRequest,
    ) -> Result<Bytes, SignReply> {
        let id = request.cache;
        let cache = app.caches.find_shared(&id);
        let cache = cache.filter(|cache| cache.secret.is_some() && self.view.may_read(from, id));
        let cache = cache.ok_or(SignReply::NotHere)?;
        let caller = app.doorkeeper.know(request.token.as_bytes());
        if caller == Caller::Stranger(TokenError::UnknownKey) {
            // Another signer may know the token's key.
            return Err(SignReply::NotHere);
        }
        let is_token = matches!(caller, Caller::Holder(_));
        if !is_token || !app.rights(&caller, cache.name.as_str()).push {
            return Err(refused("the node with the key does not take the token"));
        }
        let info = match Record::decode(&request.path) {
            Ok(Record::Path(record)) if record.cache == id => record.info,
            _ => return Err(refused("the path is malformed")),
        };
        let hash = *info.path.hash();
        let store_dir = &cache.settings.store_dir;
        let known = app.store.path(&cache.name, &hash).map_err(refused_by)?;
        let fingerprint = info.fingerprint(store_dir);
        if known.is_some_and(|row| row.info.fingerprint(store_dir) == fingerprint) {
            let said = app.publisher.say_again(&cache, &[hash]);
            said.map_err(refused_by)?;
        } else {
            let quota = app
                .publisher
                .check_quota(&cache, std::slice::from_ref(&info));
            quota.map_err(refused_by)?;
            let lease = app.store.lease();
            self.take_nar(app, &lease, from, (id, &info))?;
            let arrival = match request.replaces {
                true => Arrival::Pushed,
                false => Arrival::Put,
            };
            let infos = vec![info];
            app.note_pusher(&caller, &cache, &infos)
                .map_err(refused_by)?;
            let published = app.publisher.publish(&cache, infos, arrival);
            let published: Result<(), _> = published.into_iter().collect();
            published.map_err(refused_by)?;
        }
        let record = self.announcer.path_record(&app.store, &cache, id, &hash);
        let record = record.map_err(refused_by)?;
        let removed = || SignReply::Failed("it was removed meanwhile".to_owned());
        let record = Record::Path(record.ok_or_else(removed)?).encode();
        // The signature may push the record over the length limit.
        record.map(Bytes::from).map_err(|_| refused(TOO_LONG))
    }

    /// Reads a path's NAR from the requester and verifies its hash and size.
    fn take_nar(
        self: &Arc<Mesh>,
        app: &App,
        lease: &Lease,
        from: NodeId,
        (cache, info): (CacheId, &PathInfo),
    ) -> Result<(), SignReply> {
        if info.nar_size > app.config.store.nar_size_max {
            return Err(refused(
                "its NAR is larger than the node with the key takes",
            ));
        }
        app.store.check_fits(info.nar_size).map_err(refused_by)?;
        let (pieces, body) = BodyReader::channel();
        let pull = Pull {
            cache,
            hash: *info.path.hash(),
            nar: info.nar_hash,
            from: 0,
        };
        let (mesh, nar_size) = (Arc::clone(self), info.nar_size);
        let transfer = async move {
            let transfer = Transfer {
                node: from,
                pull,
                nar_size,
                pieces: &pieces,
                received: &AtomicU64::new(0),
                time_max: None,
            };
            if let Err(why) = mesh.transfer(transfer).await {
                tracing::debug!(peer = %from, nar = %pull.nar, why, "the transfer of a NAR to be signed failed");
            }
        };
        tokio::spawn(transfer);
        let plain = Decoder::new(Encoding::Zstd, body);
        let plain = plain.map_err(|error| refused_by(Failure::internal(error)))?;
        // One extra byte is enough for the length check below.
        let mut plain = std::io::Read::take(plain, nar_size.saturating_add(1));
        let imported = app.store.import(lease, &mut plain);
        let imported = imported.map_err(|error| match error {
            ImportError::Source(_) => {
                SignReply::Failed("its NAR transfer was incomplete".to_owned())
            }
            error => refused_by(error),
        })?;
        match (imported.nar_hash, imported.nar_size) == (info.nar_hash, nar_size) {
            true => Ok(()),
            false => Err(refused("its NAR has another hash or size than declared")),
        }
    }
}

fn refused(why: &str) -> SignReply {
    SignReply::Refused(why.to_owned())
}

/// Converts an error to a reply with the detail a client would get. Local faults become `Failed`.
fn refused_by(error: impl Into<Failure>) -> SignReply {
    let failure = error.into();
    // An exceeded quota is permanent, unlike a full disk.
    let is_own = matches!(
        failure.kind(),
        Kind::DiskFull | Kind::CapReached | Kind::Internal
    );
    let why = failure.into_message();
    match is_own {
        true => SignReply::Failed(why),
        false => SignReply::Refused(why),
    }
}

/// How long an answer waits for the work to be done.
const PATIENCE: Duration = Duration::from_secs(2);
const _: () = assert!(PATIENCE.as_secs() * 2 < REQUEST_DEADLINE.as_secs());
/// Delay before a request is repeated.
const PAUSE: Duration = Duration::from_millis(50);
/// Consecutive retries before a signer is abandoned.
const FAILURES_MAX: u32 = 2;
/// Base time limit for signing one request's paths. The transfer time at [`SPEED_MIN`] is added.
const TIME_MIN: Duration = Duration::from_secs(300);
/// Assumed minimum speed to a signer, in NAR bytes per second.
const SPEED_MIN: u64 = 1 << 20;
/// Maximum concurrent client requests that need remote signing. Further clients must retry.
const REQUESTS_MAX: usize = 128;
/// Nodes that are asked, one after the other.
const SIGNERS_MAX: usize = 3;
/// Paths that are asked for at a time.
const AT_ONCE: usize = 4;
/// Paths that are signed for one node at a time.
const JOBS_MAX: usize = 2 * AT_ONCE;
const TOO_LONG: &str = "it has too many references";

#[cfg(test)]
mod tests;
