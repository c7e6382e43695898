//! The bucket's admin API: status, waiting for durability, checks, and cluster rebuild.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use attic_p2p::collector::Stop;
use attic_p2p::ids::{CacheId, ClusterId, Dot};
use attic_p2p::journal::{JOURNALS, Restore, Restored, read_entry_key};
use attic_p2p::membership::genesis::{ClusterKey, Genesis};
use attic_p2p::signed::Signer;
use attic_store::bucket::check::{Verdict, check};
use attic_store::bucket::{Bucket, BucketError};
use attic_store::{StorePath, StorePathHash};
use axum::extract::{Request, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::bucket::{
    BucketCheck, BucketCheckStep, BucketRequests, BucketView, CollectReply, CollectRequest,
    DURABLE_PATHS_MAX, DurableReply, DurableRequest, Packs, RebuildReply, RebuildRequest,
    RebuiltCache,
};
use crate::app::App;
use crate::collect::Paths;
use crate::http::admin::{JSON_LEN_MAX, json_body, try_blocking};
use crate::http::cluster::{local_caches, mesh_of, settle, start};
use crate::http::error::{Failure, Kind};
use crate::mesh::Mesh;
use crate::mesh::bucket::collect::{CollectError, Order, collect};
use crate::mesh::bucket::journal::{GENESES, genesis_key};
use crate::mesh::bucket::prefixed::Prefixed;
use crate::mesh::bucket::{SharedBucket, keys, read_entry};
use crate::mesh::files::ClusterFiles;
use crate::mesh::flight::Wanted;
use crate::mesh::log::LogFiles;
use crate::mesh::members::founder;
use crate::sys::log::chain;
use crate::sys::task::blocking;

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/bucket", get(show))
        .route("/bucket/check", post(run_check))
        .route("/bucket/collect", post(run_collect))
        .route("/bucket/durable", post(durable))
        .route("/cluster/rebuild", post(rebuild))
}

/// The bucket's current status; `None` without a bucket. Sends a probe, because a read-only node
/// may not have noticed an outage.
pub(crate) async fn current(app: &Arc<App>) -> Option<BucketView> {
    let shared = app.mesh.get().and_then(|mesh| mesh.bucket.clone());
    let is_silent = match &shared {
        Some(shared) => timeout(LOOK_MAX, shared.ask()).await.is_err(),
        None => false,
    };
    let looking = Arc::clone(app);
    let mut view = blocking(move || known(&looking)).await?;
    if is_silent {
        view.reachable = false;
        view.last_error = Some(format!("no answer in {} s", LOOK_MAX.as_secs()));
    }
    Some(view)
}

/// The bucket's last known status, without a request. Scans the directory.
fn known(app: &App) -> Option<BucketView> {
    let (remote, name) = app.open_bucket("")?;
    let mesh = app.mesh.get();
    let shared = mesh.as_ref().and_then(|mesh| mesh.bucket.clone());
    let health = remote.health();
    let progress = mesh.as_ref().map(|mesh| mesh.backlog.progress());
    let progress = progress.unwrap_or_default();
    let waiting = mesh
        .as_ref()
        .map_or(0, |mesh| mesh.view.count_not_durable());
    let seconds = |at: std::time::SystemTime| {
        at.duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs())
    };
    let counters = remote.counters();
    let all = [
        &counters.put,
        &counters.get,
        &counters.head,
        &counters.list,
        &counters.delete,
    ];
    Some(BucketView {
        name: shared.as_ref().map_or(name, |shared| shared.name.clone()),
        writes: mesh.is_some_and(|mesh| mesh.is_writing_behind()),
        reachable: shared.as_ref().is_none_or(|shared| shared.is_reachable()),
        last_error: health.last_error,
        failing_since: health.failing_since.map(seconds),
        objects: shared.as_ref().map_or(0, |shared| shared.index().len()),
        damaged: shared
            .as_ref()
            .map_or(0, |shared| shared.damaged_count() as u64),
        waiting,
        written: progress.written,
        trouble: progress.trouble,
        uncollected: app.collections.why_uncollected(),
        requests: BucketRequests {
            put: counters.put.requests,
            get: counters.get.requests,
            head: counters.head.requests,
            list: counters.list.requests,
            delete: counters.delete.requests,
            sent_bytes: counters.put.bytes,
            received_bytes: counters.get.bytes,
            throttled: all.iter().map(|counters| counters.throttled).sum(),
        },
    })
}

async fn show(State(app): State<Arc<App>>) -> Result<Json<BucketView>, Failure> {
    current(&app).await.map(Json).ok_or_else(no_bucket)
}

fn no_bucket() -> Failure {
    Failure::new(
        Kind::NoBucket,
        "this node has no bucket configured: set s3.bucket",
    )
}

async fn run_check(State(app): State<Arc<App>>) -> Result<Json<BucketCheck>, Failure> {
    Ok(Json(checked(&app).await?))
}

/// Tests the server for the required guarantees.
async fn checked(app: &App) -> Result<BucketCheck, Failure> {
    let (remote, name) = app.open_bucket("").ok_or_else(no_bucket)?;
    let mut clients = vec![remote];
    if let Some(s3) = app.config.s3.clone() {
        // Separate connections, with pages short enough to exercise pagination.
        let opened = blocking(move || {
            let open = |_| crate::s3::open_for_check(&s3);
            (0..CHECK_CLIENTS).map(open).collect::<Result<Vec<_>, _>>()
        });
        clients = opened.await.map_err(Failure::internal)?;
    }
    let report = check(&clients, CHECK_ROUNDS).await;
    let steps = report.steps.iter().map(|step| BucketCheckStep {
        guarantee: step.guarantee.to_string(),
        tries: step.tries,
        holds: step.verdict == Verdict::Holds,
        found: step.verdict.to_string(),
    });
    Ok(BucketCheck {
        name,
        holds: report.holds(),
        answered: { report.steps.iter() }
            .all(|step| !matches!(step.verdict, Verdict::Unknown { .. })),
        steps: steps.collect(),
        left_behind: report.left_behind.clone(),
        keeps_versions: report.keeps_versions,
    })
}

async fn run_collect(
    State(app): State<Arc<App>>,
    request: Request,
) -> Result<Json<CollectReply>, Failure> {
    let request = json_body(&app, request, JSON_LEN_MAX).await?;
    Ok(Json(collect_bucket(&app, request).await?))
}

/// Whether this node has a bucket to collect.
pub(crate) fn does_collect_bucket(app: &App) -> bool {
    let mesh = app.mesh.get();
    mesh.is_some_and(|mesh| mesh.is_writing_behind())
}

/// Deletes unreferenced data from the bucket and records the result.
///
/// **Errors**: 409 if collection cannot run now; server errors.
pub(crate) async fn collect_bucket(
    app: &Arc<App>,
    request: CollectRequest,
) -> Result<CollectReply, Failure> {
    let outcome = collect_once(app, request, HashSet::new()).await;
    if request.dry_run {
        return outcome;
    }
    app.collections.note_bucket(outcome.as_ref());
    let gc = &app.metrics.gc;
    match &outcome {
        Ok(reply) => {
            let went_through = reply.stops.is_empty();
            let counter = if went_through {
                &gc.bucket_runs
            } else {
                &gc.bucket_failures
            };
            counter.inc();
            gc.bucket_deleted_packs.inc_by(reply.deleted.count);
            gc.bucket_freed_bytes.inc_by(reply.deleted.bytes);
        }
        Err(_) => drop(gc.bucket_failures.inc()),
    }
    outcome
}

/// A dry run of bucket collection, assuming the paths in `without` are gone.
///
/// **Errors**: as [`collect_bucket`].
pub(crate) async fn foresee_bucket(
    app: &Arc<App>,
    force: bool,
    without: Paths,
) -> Result<CollectReply, Failure> {
    let mesh = mesh_of(app)?;
    let looking = Arc::clone(app);
    let gone = blocking(move || {
        let dots = without.iter().filter_map(|(cache, path)| {
            let id = looking.caches.find(cache.as_str())?.settings.shared_as?;
            Some(mesh.view.dots(id, path))
        });
        dots.flatten().collect()
    });
    let dry_run = true;
    let request = CollectRequest { dry_run, force };
    collect_once(app, request, gone.await).await
}

async fn collect_once(
    app: &Arc<App>,
    CollectRequest { dry_run, force }: CollectRequest,
    gone: HashSet<Dot>,
) -> Result<CollectReply, Failure> {
    let started = Instant::now();
    let mesh = mesh_of(app)?;
    let shared = mesh.bucket.clone().ok_or_else(no_bucket)?;
    // Any answer will do.
    let answer = timeout(ANSWER_MAX, shared.ask()).await;
    if matches!(answer, Err(_) | Ok(Err(BucketError::Unreachable { .. }))) {
        let message = format!("{} does not answer", shared.name);
        return Err(Failure::new(Kind::NobodyReached, message));
    }
    // Without the server's guarantees, collection could delete live data.
    if !dry_run {
        let check = checked(app).await?;
        if let Some(step) = check.steps.iter().find(|step| !step.holds) {
            if !check.answered {
                let message = format!("{} does not always answer: {}", shared.name, step.found);
                return Err(Failure::new(Kind::NobodyReached, message));
            }
            let message = format!(
                "the bucket does not keep a guarantee that collection relies on ({}: {}): see \
                 `s3 check`",
                step.guarantee, step.found
            );
            return Err(Failure::new(Kind::Conflict, message));
        }
    }
    let order = Order { dry_run, force };
    let remote = Arc::clone(&shared.remote);
    let (told, collected) = oneshot::channel();
    let (app, collecting) = (Arc::clone(app), Arc::clone(&mesh));
    // The task outlives the request and ends with the mesh.
    mesh.spawn(async move {
        let _ = told.send(collect(&app, &collecting, &shared, order, gone).await);
    });
    let collected = collected.await.map_err(|_| {
        Failure::new(
            Kind::Conflict,
            "the node has left the cluster or is stopping",
        )
    })?;
    let collected = collected.map_err(|error| match &error {
        CollectError::NotReady | CollectError::Behind(_) => {
            Failure::new(Kind::Conflict, error.to_string())
        }
        error => unanswered(error),
    })?;
    let packs = |(count, bytes)| Packs { count, bytes };
    Ok(CollectReply {
        dry_run,
        packs: packs(collected.packs),
        going: packs(collected.going),
        in_grace: packs(collected.in_grace),
        deleted: packs(collected.deleted),
        saved: collected.saved,
        unknown: collected.unknown,
        young: collected.young,
        sparse: collected.sparse,
        rewritten: collected.rewritten,
        healed: collected.healed,
        stops: { collected.stops.iter() }
            .map(|stop| explained(stop, &collected.lost))
            .collect(),
        keeps_versions: remote.health().keeps_versions,
        millis: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
    })
}

/// Why nothing was condemned, and what to do about it where that is up to the user.
fn explained(stop: &Stop, lost: &[StorePath]) -> String {
    match stop {
        Stop::TooMany { .. } => format!("{stop}: if that is right, `gc --force`"),
        Stop::Lost { .. } if !lost.is_empty() => {
            let named = lost.iter().take(LOST_NAMED_MAX).map(StorePath::to_string);
            let named = named.collect::<Vec<_>>().join(", ");
            let more = match lost.len().saturating_sub(LOST_NAMED_MAX) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!(
                "{stop}, and no node that answers has a copy of {named}{more}: push that again, or remove it"
            )
        }
        Stop::Damaged { .. } | Stop::Clocks { .. } | Stop::Lost { .. } => stop.to_string(),
    }
}

async fn durable(
    State(app): State<Arc<App>>,
    request: Request,
) -> Result<Json<DurableReply>, Failure> {
    let DurableRequest {
        cache,
        paths,
        timeout_seconds,
    } = json_body(&app, request, JSON_LEN_MAX).await?;
    if paths.len() > DURABLE_PATHS_MAX {
        return Err(Failure::bad_request(format!(
            "more than {DURABLE_PATHS_MAX} paths"
        )));
    }
    let mesh = mesh_of(&app)?;
    let local = app.caches.find(cache.as_str());
    let local = local.ok_or_else(|| Failure::new(Kind::NoSuchCache, "no such cache"))?;
    let id = local.settings.shared_as.ok_or_else(|| {
        Failure::new(
            Kind::Conflict,
            format!("cache {cache} is not the cluster's: the bucket only stores shared caches"),
        )
    })?;
    let asked = Arc::clone(&mesh);
    if !blocking(move || asked.may_write_behind()).await {
        let message = "nothing becomes durable: no node of this cluster has an [s3] table in its configuration";
        return Err(Failure::new(Kind::Conflict, message));
    }
    let is_private = !local.settings.public;
    if is_private && !is_in_escrow(&mesh, id).await {
        let message = format!(
            "nothing becomes durable: `cluster rebuild` could not open the private cache {cache}, whose keys the \
             node that made it has not sealed to the cluster's key; it does so when it runs this version"
        );
        return Err(Failure::new(Kind::Conflict, message));
    }
    let deadline = Instant::now() + Duration::from_secs(timeout_seconds.min(WAIT_SECONDS_MAX));
    let mut left = paths;
    loop {
        let told = mesh.durable_changed.notified();
        let looking = Arc::clone(&mesh);
        let looked = blocking(move || {
            let opens = !is_private || looking.announcer.is_escrow_durable(id);
            left.retain(|hash| !opens || !looking.is_path_durable(id, *hash));
            (left, opens)
        });
        let (waiting, opens) = looked.await;
        left = waiting;
        let now = Instant::now();
        if left.is_empty() || now >= deadline {
            let trouble = match mesh.backlog.progress().trouble {
                None if !opens => Some(NO_KEYS.to_owned()),
                None if !mesh.reaches_keeper() => Some(NO_KEEPER.to_owned()),
                trouble => trouble,
            };
            return Ok(Json(DurableReply { left, trouble }));
        }
        let _ = timeout((deadline - now).min(LOOK_EVERY), told).await;
    }
}

/// Whether a private cache is in escrow. Waits briefly in case it was just created.
async fn is_in_escrow(mesh: &Arc<Mesh>, cache: CacheId) -> bool {
    let deadline = Instant::now() + ESCROW_PATIENCE;
    loop {
        let told = mesh.caches_changed.notified();
        let looking = Arc::clone(mesh);
        if blocking(move || looking.announcer.is_in_escrow(cache)).await {
            return true;
        }
        let rest = deadline.saturating_duration_since(Instant::now());
        if rest.is_zero() {
            return false;
        }
        let _ = timeout(rest, told).await;
    }
}

impl Mesh {
    /// Whether this node writes to the bucket, or is connected to one that may.
    fn reaches_keeper(&self) -> bool {
        let keepers = self.view.keepers();
        let mut peers = self.network.peers().into_iter();
        self.is_writing_behind() || peers.any(|peer| keepers.contains(&peer.node))
    }

    /// Whether any node might write to a bucket. For peers, only the role is known.
    fn may_write_behind(&self) -> bool {
        let mut keepers = self.view.keepers().into_iter();
        self.bucket.is_some() || keepers.any(|node| node != self.me)
    }

    /// Trusts paths that keepers wrote as if announced durable, since their last log records may be
    /// lost. Blocks.
    fn trust_written(&self, written: &[Dot]) {
        let living = self.view.living();
        let is_unsaid = |dot: &&Dot| living.get(*dot) == Some(&false);
        for dot in written.iter().filter(is_unsaid) {
            if let Some(path) = self.view.path_of(*dot) {
                self.provenance.note(Wanted::of(&path).object());
            }
        }
    }

    /// Whether a path is durable and has no newer announcement pending.
    fn is_path_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        !self.announcer.is_noted(cache, &hash) && self.view.is_durable(cache, hash)
    }
}

async fn rebuild(
    State(app): State<Arc<App>>,
    request: Request,
) -> Result<Json<RebuildReply>, Failure> {
    let RebuildRequest {
        cluster_key,
        cluster,
    } = json_body(&app, request, JSON_LEN_MAX).await?;
    let key: ClusterKey = cluster_key
        .trim()
        .parse()
        .map_err(|_| Failure::bad_request("this is not the key of a cluster"))?;
    let (remote, name) = app.open_bucket("").ok_or_else(no_bucket)?;
    let _membership = app.membership.lock().await;
    if app.mesh.get().is_some() {
        let message = "this node is in a cluster already";
        return Err(Failure::new(Kind::InCluster, message));
    }
    let genesis = find_genesis(&*remote, &name, &key, cluster.as_deref()).await?;
    let id = genesis.cluster_id();
    let part = Prefixed::new(remote, format!("{id}/"));
    let (restore, written, damaged) = read_journals(&part, id).await?;
    let files = ClusterFiles::new(&app.data);
    let identity = app.identity();
    let charter = founder(&identity, genesis, key.clone());
    let restored = {
        let (files, charter, me) = (files.clone(), charter.clone(), identity.node_id());
        // The certificate comes last: until then the node is in no cluster, and this can be run again.
        let written = blocking(move || -> Result<Restored, Failure> {
            files.forget_logs().map_err(Failure::internal)?;
            let mut log = LogFiles::open(&files.log(), me).map_err(Failure::internal)?;
            let escrowed = restore.escrowed(&key);
            let restored = restore.write(&mut log).map_err(Failure::internal)?;
            drop(log);
            files.take_over(&escrowed).map_err(Failure::internal)?;
            files.found(&charter).map_err(Failure::internal)?;
            files
                .take_back_owned(charter.genesis.cluster_id())
                .map_err(Failure::internal)?;
            Ok(restored)
        });
        written.await?
    };
    let before = local_caches(&app);
    let mesh = start(&app, &identity, files, charter, Some(Vec::new())).await?;
    // Local caches yield their names, as on joining. The logs are already complete.
    let (renamed, dropped) = settle(&app, &mesh, &before).await?;
    if let Some(shared) = &mesh.bucket {
        shared
            .learn_all()
            .await
            .map_err(|error| unanswered(&error))?;
    }
    let looking = Arc::clone(&mesh);
    blocking(move || looking.trust_written(&written)).await;
    let caches = rebuilt_caches(&app, &mesh).await?;
    Ok(Json(RebuildReply {
        cluster: id,
        name: mesh.name.clone(),
        logs: restored.logs as u64,
        refused: restored.refused as u64 + damaged,
        left_out: restored.left_out as u64,
        unopened: mesh.view.unopened_caches(),
        renamed,
        dropped,
        caches,
    }))
}

/// The cluster in the bucket that a key founded.
async fn find_genesis(
    remote: &dyn Bucket,
    name: &str,
    key: &ClusterKey,
    wanted: Option<&str>,
) -> Result<Genesis, Failure> {
    let mut found = Vec::new();
    for key_of in list(remote, GENESES).await? {
        let bytes = remote.get(&key_of, GENESIS_LEN_MAX).await;
        let bytes = bytes.map_err(|error| unanswered(&error))?;
        let genesis = Genesis::decode(&bytes).ok();
        let fits = |genesis: &Genesis| {
            let id = genesis.cluster_id();
            genesis.cluster_key == key.public()
                && genesis_key(&id) == key_of
                && wanted.is_none_or(|wanted| wanted == id.to_string())
        };
        found.extend(genesis.filter(fits));
    }
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(Failure::new(
            Kind::NotFound,
            format!("{name} has no cluster that this key founded"),
        )),
        _ => {
            let ids: Vec<String> = found
                .iter()
                .map(|one| one.cluster_id().to_string())
                .collect();
            Err(Failure::bad_request(format!(
                "this key founded several clusters in {name}: choose one of {}",
                ids.join(", ")
            )))
        }
    }
}

/// All segments that keepers' journals carry, the records of paths that keepers wrote to the bucket, and how
/// many entries are damaged.
async fn read_journals(
    part: &Prefixed,
    cluster: ClusterId,
) -> Result<(Restore, Vec<Dot>, u64), Failure> {
    let mut restore = Restore::new(cluster);
    let (mut written, mut damaged) = (Vec::new(), 0);
    for key in list(part, JOURNALS).await? {
        let Some((keeper, _)) = read_entry_key(&key) else {
            continue;
        };
        let entry = read_entry(part, &cluster, &keeper, &key).await;
        match entry.map_err(|error| unanswered(&error))? {
            Some(entry) => {
                written.extend(entry.references.iter().map(|reference| reference.dot));
                let segments = entry.segments.into_iter();
                segments.for_each(|segment| restore.add(segment.into()));
            }
            None => damaged += 1,
        }
    }
    Ok((restore, written, damaged))
}

async fn list(remote: &dyn Bucket, prefix: &str) -> Result<Vec<String>, Failure> {
    let listed = keys(remote, prefix).await;
    listed.map_err(|error| unanswered(&error))
}

fn unanswered(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(Kind::NobodyReached, chain(error))
}

async fn rebuilt_caches(app: &Arc<App>, mesh: &Arc<Mesh>) -> Result<Vec<RebuiltCache>, Failure> {
    let address = app.addresses.get().and_then(|addresses| addresses.first());
    let address = address.map_or("127.0.0.1:7745", String::as_str).to_owned();
    let (app, mesh) = (Arc::clone(app), Arc::clone(mesh));
    try_blocking(move || {
        let mut rebuilt = Vec::new();
        for cache in app.caches.snapshot().values() {
            let Some(id) = cache.settings.shared_as else {
                continue;
            };
            let (mut paths, mut lost) = (0, 0);
            mesh.view.each_path(id, |record| {
                let has = |shared: &Arc<SharedBucket>| shared.has(&record.manifest);
                match mesh.bucket.as_ref().is_some_and(has) {
                    true => paths += 1,
                    false => lost += 1,
                }
            });
            rebuilt.push(RebuiltCache {
                name: cache.name.clone(),
                public_key: cache.view().public_key,
                substituter: format!("http://{address}/{}", cache.name),
                paths,
                lost,
            });
        }
        Ok(rebuilt)
    })
    .await
}

/// Connections a check uses, if the server keeps them separate.
const CHECK_CLIENTS: usize = 3;
const CHECK_ROUNDS: u32 = 5;
/// Most lost paths listed in a message.
const LOST_NAMED_MAX: usize = 8;
/// A genesis is a few hundred bytes.
const GENESIS_LEN_MAX: u64 = 64 << 10;
/// Timeout of the status probe.
const LOOK_MAX: Duration = Duration::from_secs(2);
/// How long a collection waits for the bucket before it begins.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Longest wait per request; clients repeat the request to wait longer.
const WAIT_SECONDS_MAX: u64 = 60;
const LOOK_EVERY: Duration = Duration::from_secs(1);
const NO_KEEPER: &str = "no keeper of the bucket is connected";
const NO_KEYS: &str = "no keeper has confirmed that the bucket has the keys of this private cache";
/// How long to wait for a cache's escrow record to appear in the log.
const ESCROW_PATIENCE: Duration = Duration::from_secs(3);
