//! Assembles and starts all that a node runs as a cluster member, and stops it when the node leaves or shuts down.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_p2p::ids::{ClusterId, NodeId};
use attic_store::CacheName;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::build_once::BuildAdvisor;
use crate::build_once::own::BuildWatcher;
use crate::cluster::context::ClusterContext;
use crate::cluster::error::ClusterStartError;
use crate::cluster::files::{Credentials, NAMES};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::paths::flush;
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::replica::driver::ReactorQueues;
use crate::cluster::requests::claims::BuildClaimSender;
use crate::cluster::start::{StartReason, start};
use crate::fetch::resolve::{ClusterSources, PathResolver};
use crate::fetch::source::nix_stores::MemberStoreWatcher;
use crate::jobs::attach::attach_uploads;
use crate::jobs::bucket::BucketJobs;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::bucket::check::BucketChecker;
use crate::jobs::context::JobContext;
use crate::jobs::copies;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::leave::hand_over_attachments;
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::copies::stop::StopHandover;
use crate::jobs::member;
use crate::serve_peers::bucket::BucketNarOffers;
use crate::serve_peers::chunks::{ChunkServerHandle, ChunkServerParts};
use crate::serve_peers::deltas::DeltaEncoder;
use crate::serve_peers::nix_store::{NixStoreProvider, OfferAnnouncer};
use crate::serve_peers::upstream::UpstreamProvider;
use crate::service::cluster::join_state::{CacheNameChanges, JoinState};
use crate::sys::task::blocking;

pub(crate) mod join_state;
mod metrics;
pub(crate) mod ticket_file;

/// This node's running cluster membership: the [`Member`], and what the layers above it add.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) name: String,
    pub(crate) context: ClusterContext,
    pub(crate) member: Arc<Member>,
    pub(crate) sources: Arc<ClusterSources>,
    pub(crate) providers: PeerProviders,
    /// Replies to other members' requests for promises.
    pub(crate) promiser: Arc<PromiseResponder>,
    /// Copies attachments between members.
    pub(crate) copier: Arc<AttachmentCopier>,
    pub(crate) bucket_jobs: Option<BucketJobs>,
    /// Tells Nix whether to build a derivation, or to wait for a member that is building it.
    pub(crate) builds: BuildAdvisor,
    pub(crate) join_state: watch::Sender<JoinState>,
    /// If set, the join waits only for the keys of these caches, as that of a CI job does.
    pub(crate) only_caches: OnceLock<Vec<CacheName>>,
    /// The queries that members have sent, encoded.
    #[cfg(test)]
    pub(crate) queries: parking_lot::Mutex<Vec<bytes::Bytes>>,
}

/// The parts that serve NARs to other members, one for each kind of source.
pub(crate) struct PeerProviders {
    chunks: ChunkServerHandle,
    pub(crate) bucket: Option<Arc<BucketNarOffers>>,
    pub(crate) nix_store: Arc<NixStoreProvider>,
    pub(crate) upstream: UpstreamProvider,
}

impl Cluster {
    /// Starts all parts and their tasks, and returns the queues of runtime events, which the caller must handle.
    /// After an error, nothing is left running.
    pub(super) async fn start(
        jobs: &JobContext,
        resolver: &PathResolver,
        bucket_checker: &Arc<BucketChecker>,
        credentials: Credentials,
        start_reason: StartReason,
    ) -> Result<(Self, ReactorQueues), ClusterStartError> {
        let id = credentials.genesis.cluster_id();
        let name = credentials.genesis.name.to_string();
        let join_state = match start_reason {
            StartReason::Joining(_) => JoinState::Syncing,
            StartReason::Founded | StartReason::Rebuilt | StartReason::Resumed => {
                JoinState::Complete(CacheNameChanges::default())
            }
        };
        let (member, queues, streams) = start(&jobs.local, credentials, start_reason).await?;
        let context = &member.context;
        // A CI job's node avoids storing downloads: it has little disk, and is gone before a member requests a copy.
        resolver.downloads.set_ci_job(context.is_ci_job);
        if context.is_ci_job
            && let Some(bucket) = &context.bucket
        {
            bucket.defer_index();
        }
        let (sources, progress) = ClusterSources::start(&member, resolver);
        let deltas = DeltaEncoder::new(Arc::new(context.clone()));
        let bucket = context.bucket.as_ref();
        let bucket_offers = bucket.map(|bucket| BucketNarOffers::new(&member, bucket));
        let chunk_server = ChunkServerParts {
            cluster: id,
            store: context.local.store.clone(),
            downloads: Arc::clone(&resolver.downloads),
            exchange: context.exchange.clone(),
            bucket: bucket_offers.clone(),
            permission: member.provenance.clone(),
            deltas: Arc::clone(&deltas),
            gained: progress,
            streams,
        };
        let providers = PeerProviders {
            chunks: ChunkServerHandle::start(&context.tasks, chunk_server),
            bucket: bucket_offers,
            nix_store: Arc::new(NixStoreProvider::new(context.clone(), deltas)),
            upstream: UpstreamProvider::new(&member, resolver),
        };
        let promiser = PromiseResponder::new(Arc::clone(&member), Arc::clone(&sources.paths));
        let cluster = Self {
            context: context.clone(),
            promiser: Arc::new(promiser),
            copier: Arc::new(AttachmentCopier::new(Arc::clone(&member))),
            bucket_jobs: BucketJobs::start(&member, &sources.paths, bucket_checker, &jobs.history),
            builds: BuildAdvisor::new(Arc::clone(&member), Arc::clone(&sources.nix_stores)),
            join_state: watch::Sender::new(join_state),
            only_caches: OnceLock::new(),
            #[cfg(test)]
            queries: Default::default(),
            id,
            name,
            member,
            sources,
            providers,
        };
        cluster.start_jobs();
        Ok((cluster, queues))
    }

    fn start_jobs(&self) {
        let tasks = &self.context.tasks;
        member::start(&self.member);
        copies::start_workers(&self.member, &self.promiser, &self.copier);
        tasks.start_worker(OfferAnnouncer::new(&self.providers.nix_store));
        tasks.start_worker(MemberStoreWatcher(Arc::clone(&self.sources.nix_stores)));
        tasks.start_worker(BuildClaimSender::new(&self.builds.exchange));
        tasks.start_worker(BuildWatcher(Arc::clone(&self.builds.own)));
    }

    pub(crate) fn is_joining(&self) -> bool {
        !self.join_state.borrow().is_complete()
    }

    /// The other members, including CI jobs.
    pub(crate) fn other_nodes(&self) -> Vec<NodeId> {
        let members = self.context.view.members();
        let nodes = members.iter().map(|member| member.node);
        nodes.filter(|node| *node != self.context.me).collect()
    }

    /// Those of `nodes` that count as members. A CI job does not, as it leaves again soon.
    pub(crate) fn without_ci_jobs(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        nodes.retain(|node| !self.context.view.is_temporary(*node));
        nodes
    }

    pub(crate) fn connected_members(&self) -> Vec<NodeId> {
        self.without_ci_jobs(self.context.connected())
    }

    pub(crate) fn names_of(&self, nodes: Vec<NodeId>) -> Vec<String> {
        let name_of = |node| self.member.name_of(node);
        nodes.into_iter().map(name_of).collect()
    }

    pub(crate) fn backlog(&self) -> Option<&UploadBacklog> {
        Some(&self.bucket_jobs.as_ref()?.backlog)
    }

    /// Returns the bucket's jobs if this node is a keeper.
    pub(crate) fn keeper(&self) -> Option<&BucketJobs> {
        if !self.context.is_keeper() {
            return None;
        }
        self.bucket_jobs.as_ref()
    }

    /// Whether no other member has this node's latest records. `sync.wait` awaits the first contact after the start.
    pub(crate) async fn is_log_undelivered(&self) -> bool {
        self.member.finder.sync.wait().await;
        flush::is_log_unconfirmed(&self.context).await
    }

    /// Lets the members connect, and fetches what is new in their logs. Returns false if that fails with every member.
    pub(crate) async fn catch_up(&self) -> bool {
        self.member.finder.sync.wait().await;
        flush::catch_up(&self.context).await
    }

    /// Before a shutdown, has peers copy new pushes and attachments. A keeper then updates the bucket's copy of the
    /// logs. Reads of paths that are not stored here are noted only in memory, so they are written to the log first.
    pub(crate) async fn hand_over_pushes(&self, jobs: &Arc<JobContext>) {
        self.context.is_stopping.store(true, Ordering::Relaxed);
        let mut handover = StopHandover::new(&self.member, &self.promiser);
        let ClusterContext {
            local, exchange, ..
        } = &self.context;
        let _ = timeout(STOP_HANDOVER_MAX, async {
            let announce = |member: &Member| member.retention.announce_unstored_uses();
            log_failure(self.member.blocking(announce).await);
            handover.run().await;
            if local.config.cluster.replicas > 1 && !self.context.connected().is_empty() {
                // Uploaded build logs and realisations can be copied only once they are linked to their paths.
                log_failure(attach_uploads(jobs).await);
                let fresh = self.member.attachments.recent_uploads();
                log_failure(hand_over_attachments(&self.copier, fresh, exchange).await);
            }
        })
        .await;
        if let Some(keeper) = self.keeper() {
            keeper.backlog.finish().await;
        }
        let paths = handover.count_sole_paths().await;
        if paths > 0 {
            tracing::warn!(
                paths,
                "pushed paths are stored only on this node: other members cannot fetch them until it is back"
            );
        }
    }

    pub(crate) async fn stop(&self) {
        self.sources.paths.chunks.stop();
        self.context.exchange.shutdown().await;
        self.context.network.shutdown().await;
        self.context.tasks.shutdown().await;
        // A disk sync of the logs can outlive its task. This waits for it, so that nothing is written after the stop.
        self.context
            .blocking(|context| context.view.sync_due())
            .await;
        if let Some(text) = self.member.names.take_unwritten(&[]) {
            let files = self.context.members.files.clone();
            log_failure(blocking(move || files.write_text(NAMES, &text)).await);
        }
    }
}

/// How long a node that stops waits for copies. By default, launchd kills a service after 20 s.
const STOP_HANDOVER_MAX: Duration = Duration::from_secs(10);
