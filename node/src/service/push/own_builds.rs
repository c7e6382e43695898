//! Finds the builds that would be lost with this machine, and why. A build is safe (`WithTeam`) once the bucket or a
//! server has it, or any other member if there is no server.
//!
//! A build waits in the queue of automatic pushes, is pushed to a cache, waits in the `announcer`, and is published in
//! this node's log, which the `directory` indexes. These are read in that order, so a build that moves on is found.
//! Long lists are only sampled, and the rest is estimated. All functions block on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::copies::{RemoteCopyStatus, SweepDepth};
use attic_store::{StorePath, StorePathHash};

use crate::api::ErrorKind;
use crate::api::cluster::CopyShortageCause;
use crate::api::failure::Failure;
use crate::api::own_builds::OnlyHereReason;
use crate::api::path_filter::{PathFilter, QueuePushTarget};
use crate::auto_push::policy::local_builds;
use crate::auto_push::queue::{QueueEntry, QueueHealth, kept_local, roots};
use crate::caches::Cache;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::sole_copies::{SAMPLE_LEN, SoleCopyFinder};
use crate::config::nix_conf::installed::{RECORD, is_push_off};
use crate::config::nix_conf::system_conf_dir;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::push::blocker::PushBlocker;
use crate::service::push::servers::SoleCopyFindings;
use crate::sys::clock::unix_now;

type QueuedPaths<'a> = Vec<(&'a StorePath, &'a QueueEntry)>;

/// Examines all queued and pushed paths. Returns `None` if this node pushes nothing that needs a copy elsewhere.
pub(crate) fn find_all(
    services: &Services,
    queue: &BTreeMap<StorePath, QueueEntry>,
) -> Option<SoleCopyFindings> {
    let cluster = services.cluster.get()?;
    let target = queue_target(services);
    let mut findings = SoleCopyFindings::default();
    let mut is_pushing = false;
    // The queue is counted only once, although every cache passes for its target while that is unknown.
    let mut queued = Some(Vec::from_iter(queue));
    for cache in services.local.caches.shared() {
        let copies = SoleCopyFinder::for_own_builds(&cluster.context, cache);
        if !copies.is_replicated() {
            continue;
        }
        let mut counter = UnreplicatedCounter::new(services, &cluster, copies, &mut findings);
        counter.add_pushed();
        if counter.is_target(target.as_ref())
            && let Some(queued) = queued.take()
        {
            is_pushing |= target.is_some() && roots::has_worker(&services.local.data.queue());
            counter.add_queued(queued, target.as_ref());
        }
        is_pushing = is_pushing || counter.has_pushed();
    }
    (is_pushing || findings.builds.paths() > 0).then_some(findings)
}

/// Examines the closure of one path. Returns `None` if all of it is safe.
pub(crate) fn find_for_path(
    services: &Services,
    cache: &Cache,
    hash: StorePathHash,
) -> Option<SoleCopyFindings> {
    let queue = read_queue(services);
    let (cache, cluster) = services.as_shared(cache)?;
    let copies = SoleCopyFinder::new(&cluster.context, cache);
    if !copies.is_replicated() {
        return None;
    }
    let target = queue_target(services);
    let closure = copies.closure(&[hash]);
    let mut findings = SoleCopyFindings::default();
    let mut counter = UnreplicatedCounter::new(services, &cluster, copies, &mut findings);
    counter.add_paths(&closure);
    if counter.is_target(target.as_ref()) {
        let entries = queue.entries.iter();
        let queued = entries.filter(|(path, _)| closure.binary_search(path.hash()).is_ok());
        counter.add_queued(queued.collect(), target.as_ref());
    }
    (findings.builds.paths() > 0).then_some(findings)
}

/// Examines the closures of these paths, or all pushed paths, for a client that waits until they are safe.
///
/// **Errors**: no copy can ever be made.
pub(crate) fn find_awaited(
    services: &Services,
    cache: &Cache,
    hashes: Option<&[StorePathHash]>,
) -> Result<SoleCopyFindings, Failure> {
    let impossible =
        |why: &str| Failure::new(ErrorKind::Conflict, format!("no copy can be made: {why}"));
    if services.cluster.get().is_none() {
        return Err(impossible("this node is in no cluster"));
    }
    let name = &cache.name;
    let (cache, cluster) = services
        .as_shared(cache)
        .ok_or_else(|| impossible(&format!("cache {name} is not shared with the cluster")))?;
    let copies = match hashes {
        Some(_) => SoleCopyFinder::new(&cluster.context, cache),
        None => SoleCopyFinder::for_own_builds(&cluster.context, cache),
    };
    if copies.members.copy_recipients().next().is_none() && !cluster.context.view.has_bucket() {
        return Err(impossible(&format!(
            "there is no bucket, and no other member takes the paths of {name}; see the members' rights, \
             their `mesh.copies`, and `mesh.replicas`"
        )));
    }
    let mut findings = SoleCopyFindings::default();
    let mut counter = UnreplicatedCounter::new(services, &cluster, copies, &mut findings);
    match hashes {
        Some(hashes) => {
            let closure = counter.copies.closure(hashes);
            counter.add_paths(&closure);
            counter.add_absent(hashes);
        }
        None => counter.add_pushed(),
    }
    Ok(findings)
}

/// The paths of a push that are not safe: no other member has them, or no server does.
#[derive(Default)]
pub(crate) struct UnreplicatedPaths {
    pub(crate) only_here: Vec<StorePathHash>,
    pub(crate) not_on_server: Vec<StorePathHash>,
}

/// Finds the paths of a push that are not safe. Finds none if the cache needs no copies.
pub(crate) fn find_unreplicated(
    services: &Services,
    cache: &Cache,
    hashes: Vec<StorePathHash>,
) -> UnreplicatedPaths {
    let mut found = UnreplicatedPaths::default();
    let Some((cache, cluster)) = services.as_shared(cache) else {
        return found;
    };
    let has_signing_key = cache.secret.is_some();
    let copies = SoleCopyFinder::new(&cluster.context, cache);
    if !copies.is_replicated() {
        return found;
    }
    let has_server = !copies.members.servers().is_empty();
    for hash in hashes {
        match copies.copy_status(hash) {
            RemoteCopyStatus::OnlyHere if has_signing_key => found.only_here.push(hash),
            // Without the key, another member has signed the path. It got a copy first, so the path is not only here.
            RemoteCopyStatus::OnlyHere | RemoteCopyStatus::NotOnServer if has_server => {
                found.not_on_server.push(hash);
            }
            RemoteCopyStatus::OnlyHere
            | RemoteCopyStatus::NotOnServer
            | RemoteCopyStatus::WithTeam => {}
        }
    }
    found
}

/// Reads the push queue. The system service ignores a leftover queue that will never be pushed: no process works on it,
/// and automatic pushes are off both in nix.conf and in the file `RECORD`, where `attic-node install` saves settings.
pub(crate) fn read_queue(services: &Services) -> Arc<QueueHealth> {
    let dir = services.local.data.queue();
    let queue = services.status.probes.queue_health(&dir);
    let is_left_over = !queue.entries.is_empty()
        && services.local.config.is_system_service()
        && !roots::has_worker(&dir)
        && is_push_off(RECORD.as_ref(), &system_conf_dir().join("nix.conf"), &dir);
    if is_left_over { Arc::default() } else { queue }
}

/// Returns the recent builds that automatic pushes have left out, and that no push has sent since.
pub(crate) fn find_kept_local(services: &Services) -> BTreeSet<StorePathHash> {
    let local = &services.local;
    let mut builds = kept_local::read(&local.data.queue(), unix_now());
    for cache in local.caches.snapshot().values() {
        builds.retain(|build, _| !matches!(local.store.path(&cache.name, build), Ok(Some(_))));
    }
    builds.into_keys().collect()
}

/// Returns the cache and the filter with which the queue is pushed, or `None` until a process has pushed from it.
pub(crate) fn queue_target(services: &Services) -> Option<QueuePushTarget> {
    local_builds::queue_target(&services.local.data.queue())
}

/// Counts the paths of one cache that are not safe, and adds them to `findings`.
struct UnreplicatedCounter<'a> {
    services: &'a Services,
    cluster: &'a Cluster,
    copies: SoleCopyFinder<'a>,
    findings: &'a mut SoleCopyFindings,
    /// The paths counted so far. A pushed path stays in the queue until its batch is done, and must not count twice.
    counted: BTreeSet<StorePathHash>,
}

impl<'a> UnreplicatedCounter<'a> {
    fn new(
        services: &'a Services,
        cluster: &'a Cluster,
        copies: SoleCopyFinder<'a>,
        findings: &'a mut SoleCopyFindings,
    ) -> UnreplicatedCounter<'a> {
        UnreplicatedCounter {
            services,
            cluster,
            copies,
            findings,
            counted: BTreeSet::new(),
        }
    }

    /// Whether the queue is pushed to this cache. That is assumed while its target is unknown.
    fn is_target(&self, target: Option<&QueuePushTarget>) -> bool {
        target.is_none_or(|target| target.cache == self.copies.cache.name)
    }

    fn has_pushed(&self) -> bool {
        let context = &self.cluster.context;
        let directory = context.view.directory();
        let mut own = directory.published_since(self.copies.cache.id, context.me, 0);
        own.next().is_some()
    }

    /// Counts this node's pushes that are not safe. To avoid a full scan, it checks only the paths that are not in the
    /// log yet, those that the last background scan `listed`, and those logged since. It adds estimates for the paths
    /// that did not fit that list (`unlisted`), and for the unread ones of a newly shared cache.
    fn add_pushed(&mut self) {
        let id = self.copies.cache.id;
        let context = &self.cluster.context;
        let announcer = &self.cluster.member.announcer;
        let pending = announcer.pending_paths().into_iter();
        let pending = pending.filter(|(cache, _)| *cache == id);
        let mut hashes: Vec<_> = pending.map(|(_, hash)| hash).collect();
        let servers = self.copies.members.servers();
        let last_scan = self.cluster.member.shortage.uncopied(id, servers);
        hashes.extend(last_scan.listed);
        let directory = context.view.directory();
        if directory.seq(context.me) > last_scan.log_end {
            hashes.extend(directory.published_since(id, context.me, last_scan.log_end));
        }
        drop(directory);
        hashes.sort_unstable();
        hashes.dedup();
        let estimated = last_scan.unlisted + announcer.estimate_unpaged_paths_in(id);
        self.add_only_here(&hashes, estimated);
        let sampled = self.add_not_on_server(&hashes, last_scan.unlisted_not_on_server);
        if last_scan.unlisted_not_on_server > 0 && sampled < SAMPLE_LEN {
            // The sample is no longer full, so a server is catching up and the estimate is stale. A new scan renews it.
            self.cluster.context.queue.request_sweep(SweepDepth::Copies);
        }
    }

    fn add_paths(&mut self, hashes: &[StorePathHash]) {
        self.add_only_here(hashes, 0);
        self.add_not_on_server(hashes, 0);
    }

    /// Counts the `hashes` that other members have but no server, plus `estimated` others. Returns the sample's size.
    fn add_not_on_server(&mut self, hashes: &[StorePathHash], estimated: u64) -> usize {
        let mut sample = self.copies.sample_not_on_server(hashes);
        // A path that got its first copy just after `add_only_here` counted it must not count again.
        sample
            .paths
            .retain(|(version, _)| self.counted.insert(version.hash));
        let sampled = sample.paths.len();
        let more = sample.omitted + estimated;
        if sampled > 0 || more > 0 {
            self.findings.builds.not_on_server_paths += sampled as u64 + more;
            self.findings.builds.is_estimate |= more > 0;
            self.findings
                .add_servers(self.cluster, &self.copies, sample.paths);
        }
        sampled
    }

    /// Counts the `hashes` that only this node has, plus `estimated` other such paths.
    fn add_only_here(&mut self, hashes: &[StorePathHash], estimated: u64) {
        let announcer = &self.cluster.member.announcer;
        let sample = self.copies.sample_only_here(hashes);
        let reason = self.why_not_copied();
        let mut bytes = 0;
        let mut paths = 0;
        for (PathVersion { hash, .. }, size) in sample.paths {
            self.counted.insert(hash);
            if announcer.is_unannounceable(self.copies.cache.id, &hash) {
                // The path's record is too long for the log, so no member will ever copy it.
                let builds = &mut self.findings.builds;
                builds.add(OnlyHereReason::Unannounceable, 1, size);
            } else {
                paths += 1;
                bytes += size;
            }
        }
        self.add_sample(reason, (paths, bytes), sample.omitted + estimated);
    }

    /// Counts the `hashes` that neither this node nor another member has.
    fn add_absent(&mut self, hashes: &[StorePathHash]) {
        let copies = &self.copies;
        let only_here = hashes.iter().filter(|hash| copies.is_only_here(**hash));
        let absent = only_here.filter(|hash| copies.stored_info(hash).is_none());
        let count = absent.count() as u64;
        self.findings.builds.add(OnlyHereReason::Absent, count, 0);
    }

    /// Counts the queued builds. Those that are held back are counted apart.
    fn add_queued(&mut self, mut queued: QueuedPaths<'_>, target: Option<&QueuePushTarget>) {
        let no_filter = PathFilter::default();
        let filter = target.map_or(&no_filter, |target| &target.filter);
        queued.retain(|(path, entry)| {
            entry.is_build()
                && !self.counted.contains(path.hash())
                && filter.pattern_for(path).is_none()
        });
        // Another member may have pushed a queued path already. It is then not only here, but may still lack a server.
        let sample = queued.iter().take(SAMPLE_LEN);
        let hashes: Vec<StorePathHash> = sample.map(|(path, _)| *path.hash()).collect();
        self.add_not_on_server(&hashes, 0);
        let (held_back, waiting): (QueuedPaths<'_>, QueuedPaths<'_>) = queued
            .into_iter()
            .partition(|(_, entry)| entry.hold.is_some());
        let reason = match PushBlocker::find(self.services, &self.copies.cache) {
            Some(PushBlocker::NoSigner) => OnlyHereReason::NoSigner,
            Some(PushBlocker::NotJoined) | None => OnlyHereReason::Queued,
        };
        self.add_queued_for(OnlyHereReason::HeldBack, &held_back, filter);
        self.add_queued_for(reason, &waiting, filter);
    }

    /// Counts queued builds under `reason`, except those that a push would skip: an upstream's, or filtered ones.
    fn add_queued_for(
        &mut self,
        reason: OnlyHereReason,
        queued: &QueuedPaths<'_>,
        filter: &PathFilter,
    ) {
        let (sample, rest) = queued.split_at(queued.len().min(SAMPLE_LEN));
        let mut hashes: Vec<StorePathHash> = sample.iter().map(|(path, _)| *path.hash()).collect();
        hashes.retain(|hash| self.copies.is_only_here(*hash));
        if reason == OnlyHereReason::HeldBack && !hashes.is_empty() {
            // Paths that are in a private cache do not count, because the queue's next attempt drops them.
            let privacy = self.services.local.privacy.now();
            hashes.retain(|hash| !privacy.is_in_private_cache(hash));
        }
        let mut paths = hashes.len() as u64;
        let mut bytes = 0;
        if !hashes.is_empty() {
            for info in self.services.local.nix_store.valid_among(&hashes) {
                if self.copies.is_upstream(&info) || filter.find_match(&info).is_some() {
                    paths -= 1;
                } else {
                    bytes += info.nar_size;
                }
            }
        }
        self.add_sample(reason, (paths, bytes), rest.len() as u64);
    }

    /// Adds a sample and `more` further paths, which are assumed to have the sample's average size.
    fn add_sample(&mut self, reason: OnlyHereReason, (paths, bytes): (u64, u64), more: u64) {
        let more_bytes = (bytes / paths.max(1)).saturating_mul(more);
        let builds = &mut self.findings.builds;
        builds.add(reason, paths + more, bytes.saturating_add(more_bytes));
        builds.is_estimate |= more > 0;
    }

    /// Returns the likely reason why pushed paths are still only on this node.
    fn why_not_copied(&self) -> OnlyHereReason {
        let context = &self.cluster.context;
        let view = &context.view;
        // While a keeper is available, it copies the paths to the bucket.
        let writes_bucket = context.is_keeper()
            && context
                .bucket
                .as_ref()
                .is_some_and(|bucket| bucket.is_reachable());
        let keepers = view.other_keepers_with_bucket();
        let stuck = self.cluster.member.shortage.under_replicated().stuck;
        // `stuck` describes the paths that got too few copies at the last attempt. If each that has only one copy has
        // it on a server, then `NoRoom` is due to other members, and the server can still take this node's builds.
        let has_server_space =
            stuck.is_single_on_server && !self.copies.members.servers().is_empty();
        if writes_bucket || keepers.iter().any(|node| context.is_connected(node)) {
            OnlyHereReason::Copying
        } else if !self.copies.members.has_available_recipient() {
            OnlyHereReason::NobodyOn
        } else if stuck.reason == Some(CopyShortageCause::NoRoom) && !has_server_space {
            OnlyHereReason::NoRoom
        } else {
            OnlyHereReason::Copying
        }
    }
}
