//! Assembles and starts all that a node runs as a cluster member, and stops it when the node leaves or shuts down.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::provider::ProviderEvent;
use attic_store::CacheName;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::bucket::SharedBucket;
use crate::build_once::BuildAdvisor;
use crate::build_once::own::BuildWatcher;
use crate::cluster::context::ClusterContext;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::error::ClusterStartError;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::files::{ClusterFiles, Credentials, NAMES};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::membership::members::MembershipState;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::names::{NodeLabel, NodeNames};
use crate::cluster::paths::flush;
use crate::cluster::paths::retention::PathRetention;
use crate::cluster::provenance::NarProvenance;
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::replica::driver::{ReactorQueues, ReplicationCounters};
use crate::cluster::requests::claims::BuildClaimSender;
use crate::cluster::requests::finder::PathFinder;
use crate::cluster::requests::pull::PullClient;
use crate::cluster::requests::remote_signing::RemoteSigningState;
use crate::cluster::start::{LogWritingComponents, StartReason, StartedCluster, start};
use crate::cluster::tasks::ClusterTasks;
use crate::fetch::download::table::COPIES_MAX;
use crate::fetch::resolve::hold::HeldRequests;
use crate::fetch::resolve::{ClusterSources, PathResolver};
use crate::fetch::source::bucket::BucketSource;
use crate::fetch::source::chunks::ChunkFetcher;
use crate::fetch::source::chunks::holders::ClusterHolders;
use crate::fetch::source::chunks::slow_holders::SlowHolderDetector;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::fetch::source::nix_stores::{MemberStoreWatcher, NixStoreSource};
use crate::fetch::source::peers::PeerSource;
use crate::fetch::source::queue_positions::QueuePositions;
use crate::fetch::source::race::RaceSourceFinder;
use crate::fetch::source::upstream::delegate::DelegateFinder;
use crate::jobs::attach::attach_uploads;
use crate::jobs::bucket;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::jobs::bucket::check::BucketChecker;
use crate::jobs::bucket::collect::BucketCollector;
use crate::jobs::bucket::uploader::BucketUploader;
use crate::jobs::context::{JobClusterParts, JobContext};
use crate::jobs::copies;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::leave::hand_over_attachments;
use crate::jobs::copies::repair::CopyRepairer;
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::member;
use crate::local_node::LocalNode;
use crate::serve_peers::bucket::BucketNarOffers;
use crate::serve_peers::chunks::{ChunkServerHandle, ChunkServerParts};
use crate::serve_peers::deltas::DeltaEncoder;
use crate::serve_peers::nix_store::{NixStoreProvider, OfferAnnouncer};
use crate::serve_peers::upstream::UpstreamProvider;
use crate::service::state::join_state::{CacheNameChanges, JoinState};
use crate::sys::task::blocking;

mod metrics;

/// This node's running cluster membership. Only the service layer sees all parts; each part gets just those it uses.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) name: String,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<MembershipState>,
    /// The parts that write this node's log or follow the directory, such as those that announce and expire paths.
    pub(crate) parts: LogWritingComponents,
    /// Replies to other members' requests for promises.
    pub(crate) promiser: Arc<PromiseResponder>,
    /// Copies attachments between members.
    pub(crate) copier: Arc<AttachmentCopier>,
    pub(crate) context: ClusterContext,
    /// Looks up the paths that members have, in the directory or by querying them.
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) names: Arc<NodeNames>,
    /// The state of chunk transfers with peers, such as the upload limit, the traffic counters and the bans.
    pub(crate) exchange: ChunkExchange,
    /// Reads NARs through another member, such as one that downloads them from an upstream.
    pub(crate) pulls: Arc<PullClient>,
    /// Tracks the pushed paths that this node has asked a member with the cache's key to sign.
    pub(crate) signings: Arc<RemoteSigningState>,
    pub(crate) sources: Arc<ClusterSources>,
    pub(crate) providers: PeerProviders,
    /// Tells Nix whether to build a derivation, or to wait for a member that is building it.
    pub(crate) builds: BuildAdvisor,
    /// The bucket's garbage collector and writer; `None` without a bucket.
    pub(crate) collector: Option<Arc<BucketCollector>>,
    pub(crate) tasks: ClusterTasks,
    pub(crate) join_state: watch::Sender<JoinState>,
    /// If set, the join waits only for the keys of these caches, as that of a CI job does.
    pub(crate) only_caches: OnceLock<Vec<CacheName>>,
    counters: watch::Receiver<ReplicationCounters>,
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
        let local = &jobs.local;
        let tasks = ClusterTasks::default();
        let id = credentials.genesis.cluster_id();
        let name = credentials.genesis.name.to_string();
        let opening = Arc::clone(local);
        let (bucket, names) = blocking(move || open_files(&opening, id)).await?;
        let join_state = match start_reason {
            StartReason::Joining(_) => JoinState::Syncing,
            StartReason::Founded | StartReason::Rebuilt | StartReason::Resumed => {
                JoinState::Complete(CacheNameChanges::default())
            }
        };
        let started = start(local, credentials, start_reason, &tasks).await?;
        if let Some(bucket) = &bucket {
            let view = &started.context.view;
            view.bucket.get_or_init(|| Arc::clone(bucket));
        }
        let names = Arc::new(names);
        let (sources, progress) = build_sources(&started, bucket.clone(), &names, resolver, &tasks);
        let StartedCluster {
            parts,
            context,
            exchange,
            ..
        } = started;
        let paths = &sources.peers.paths;
        let signings = Arc::<RemoteSigningState>::default();
        let deltas = DeltaEncoder::new(Arc::new(context.clone()));
        let bucket_provider = bucket.clone().map(|bucket| {
            let finder = Arc::clone(&paths.finder);
            BucketNarOffers::new(bucket, &exchange, finder, Arc::clone(&paths.provenance))
        });
        let providers = PeerProviders {
            bucket: bucket_provider.clone(),
            chunks: ChunkServerHandle::start(
                &tasks,
                ChunkServerParts {
                    cluster: id,
                    store: local.store.clone(),
                    downloads: Arc::clone(&resolver.downloads),
                    exchange: exchange.clone(),
                    bucket: bucket_provider,
                    permission: paths.provenance.clone(),
                    deltas: Arc::clone(&deltas),
                    gained: progress,
                    streams: started.streams,
                },
            ),
            nix_store: Arc::new(NixStoreProvider::new(
                local.clone(),
                context.clone(),
                exchange.clone(),
                deltas,
            )),
            upstream: UpstreamProvider {
                local: Arc::clone(local),
                view: context.view.clone(),
                exchange: exchange.clone(),
                signings: Arc::clone(&signings),
                upstreams: Arc::clone(&resolver.upstreams),
                downloads: Arc::clone(&resolver.downloads),
            },
        };
        let collector = bucket.map(|bucket| {
            let uploader = BucketUploader::new(bucket, Arc::clone(paths), parts.configs.clone());
            let checker = Arc::clone(bucket_checker);
            let history = Arc::clone(&jobs.history);
            let collector =
                BucketCollector::new(Arc::new(uploader), checker, history, tasks.clone());
            Arc::new(collector)
        });
        let nix_stores = Arc::clone(&sources.nix_stores);
        let promiser = PromiseResponder::new(&parts, Arc::clone(paths), tasks.clone());
        let copier = AttachmentCopier::new(parts.attachments.clone(), tasks.clone());
        let cluster = Self {
            builds: BuildAdvisor::new(local.clone(), context.clone(), names.clone(), nix_stores),
            view: context.view.clone(),
            members: Arc::clone(&parts.member_records.members),
            promiser: Arc::new(promiser),
            copier: Arc::new(copier),
            finder: started.finder,
            addresses: started.addresses,
            pulls: Arc::new(PullClient {
                context: context.clone(),
                exchange: exchange.clone(),
            }),
            counters: started.counters,
            only_caches: OnceLock::new(),
            #[cfg(test)]
            queries: Default::default(),
            join_state: watch::Sender::new(join_state),
            id,
            name,
            names,
            parts,
            context,
            exchange,
            signings,
            sources,
            providers,
            collector,
            tasks,
        };
        // A CI job's node avoids storing downloads: it has little disk, and is gone before a member requests a copy.
        let is_job = cluster.members.files.is_temporary();
        resolver.downloads.set_ci_job(is_job);
        if is_job && let Some(bucket) = cluster.bucket() {
            bucket.defer_index();
        }
        cluster.start_jobs();
        Ok((cluster, started.reactor_queues))
    }

    fn start_jobs(&self) {
        let tasks = &self.tasks;
        let parts = &self.parts;
        member::start(tasks, &self.context, parts, &self.addresses, &self.names);
        copies::start_workers(tasks, &self.promiser, &self.copier, &parts.planner);
        tasks.start_worker(OfferAnnouncer::new(&self.providers.nix_store));
        tasks.start_worker(MemberStoreWatcher(Arc::clone(&self.sources.nix_stores)));
        tasks.start_worker(BuildClaimSender::new(&self.builds.exchange));
        tasks.start_worker(BuildWatcher(Arc::clone(&self.builds.own)));
        if let Some(collector) = &self.collector {
            bucket::start(tasks, collector);
        }
    }

    pub(crate) fn is_joining(&self) -> bool {
        !self.join_state.borrow().is_complete()
    }

    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.label_of(node).name.unwrap_or_else(|| node.to_string())
    }

    pub(crate) fn label_of(&self, node: NodeId) -> NodeLabel {
        self.names.member_label(&self.context, node)
    }

    pub(crate) fn paths(&self) -> &Arc<ClusterPathFetcher> {
        &self.sources.peers.paths
    }

    pub(crate) fn bucket(&self) -> Option<&Arc<SharedBucket>> {
        Some(&self.collector.as_ref()?.writer.bucket)
    }

    pub(crate) fn backlog(&self) -> Option<&UploadBacklog> {
        Some(&self.collector.as_ref()?.writer.backlog)
    }

    /// Returns the bucket's collector if this node is a keeper.
    pub(crate) fn keeper(&self) -> Option<&Arc<BucketCollector>> {
        let collector = self.collector.as_ref()?;
        if !self.context.is_keeper() {
            return None;
        }
        Some(collector)
    }

    pub(super) fn for_jobs(&self) -> JobClusterParts {
        JobClusterParts {
            parts: self.parts.clone(),
            context: self.context.clone(),
            paths: Arc::clone(self.paths()),
            bucket: self.bucket().cloned(),
        }
    }

    /// Returns the finder of the nearby members that download an upstream's NAR once for a local network.
    pub(super) fn delegates(&self) -> DelegateFinder {
        let context = self.context.clone();
        let pulls = Arc::clone(&self.pulls);
        let planner = self.parts.planner.clone();
        DelegateFinder::new(context, pulls, planner, self.finder.clone())
    }

    /// Whether no other member has this node's latest records. `sync.wait` awaits the first contact after the start.
    pub(crate) async fn is_log_undelivered(&self) -> bool {
        self.finder.sync.wait().await;
        flush::is_log_unconfirmed(&self.context).await
    }

    /// Lets the members connect, and fetches what is new in their logs. Returns false if that fails with every member.
    pub(crate) async fn catch_up(&self) -> bool {
        self.finder.sync.wait().await;
        flush::catch_up(&self.parts.writer, &self.context).await
    }

    /// Before a shutdown, has peers copy new pushes and attachments. A keeper then updates the bucket's copy of the
    /// logs. Reads of paths that are not stored here are noted only in memory, so they are written to the log first.
    pub(crate) async fn hand_over_pushes(&self, jobs: &Arc<JobContext>) {
        let repair = CopyRepairer::new(&self.parts.planner, &self.promiser);
        let _ = timeout(STOP_HANDOVER_MAX, async {
            let retention = &self.parts.retention;
            let announced = retention.blocking(PathRetention::announce_unstored_uses);
            log_failure(announced.await);
            repair.hand_over_pushes().await;
            if self.context.local.config.cluster.replicas > 1
                && !self.context.connected().is_empty()
            {
                // Uploaded build logs and realisations can be copied only once they are linked to their paths.
                log_failure(attach_uploads(jobs).await);
                let fresh = self.parts.attachments.recent_uploads();
                log_failure(hand_over_attachments(&self.copier, fresh, &self.exchange).await);
            }
        })
        .await;
        if let Some(keeper) = self.keeper() {
            keeper.writer.backlog.finish().await;
        }
        repair.warn_of_sole_pushes().await;
    }

    pub(crate) async fn stop(&self) {
        self.paths().chunks.stop();
        self.exchange.shutdown().await;
        self.context.network.shutdown().await;
        self.tasks.shutdown().await;
        // A disk sync of the logs can outlive its task. This waits for it, so that nothing is written after the stop.
        let view = self.view.clone();
        blocking(move || view.sync_due()).await;
        if let Some(text) = self.names.take_unwritten(&[]) {
            let files = self.members.files.clone();
            log_failure(blocking(move || files.write_text(NAMES, &text)).await);
        }
    }

    /// Whether a member is excluded from receiving the caches' signing keys.
    pub(crate) fn is_keyless(&self, node: NodeId) -> bool {
        self.members.is_keyless(&self.view.directory(), node)
    }
}

/// Opens the bucket's index and reads the members' saved names. Blocks on the disk.
fn open_files(
    local: &LocalNode,
    id: ClusterId,
) -> Result<(Option<Arc<SharedBucket>>, NodeNames), ClusterStartError> {
    let files = ClusterFiles::new(&local.data);
    let endpoint = local.config.s3.as_ref().and_then(|s3| s3.endpoint.as_ref());
    let endpoint = endpoint.map(ToString::to_string).unwrap_or_default();
    let open =
        |(remote, name)| SharedBucket::open(remote, name, &endpoint, id, &files.bucket_dir());
    let bucket = local.open_bucket(&format!("{id}/")).map(open).transpose()?;
    Ok((bucket.map(Arc::new), NodeNames::parse(&files.list(NAMES))))
}

/// Builds the cluster's sources of NARs, and a channel that reports download progress to the chunk provider.
fn build_sources(
    started: &StartedCluster,
    bucket: Option<Arc<SharedBucket>>,
    names: &Arc<NodeNames>,
    resolver: &PathResolver,
    tasks: &ClusterTasks,
) -> (Arc<ClusterSources>, mpsc::Receiver<ProviderEvent>) {
    let StartedCluster {
        parts,
        context,
        finder,
        exchange,
        ..
    } = started;
    let local = &context.local;
    // This tracks which caches are entitled to a NAR's chunks, so that deduplication cannot leak private data.
    let provenance = Arc::new(NarProvenance::new(Arc::clone(local), context.view.clone()));
    let queues = QueuePositions::new(context.clone());
    let holders = Arc::new(ClusterHolders {
        local: Arc::clone(local),
        context: context.clone(),
        slow_holders: SlowHolderDetector {
            context: context.clone(),
            exchange: exchange.clone(),
            queues: Arc::clone(&queues),
        },
        finder: Arc::clone(finder),
        provenance: Arc::clone(&provenance),
        bucket: bucket.clone(),
    });
    let (chunks, progress) = ChunkFetcher::new(exchange.clone(), bucket.clone(), holders);
    let paths = Arc::new(ClusterPathFetcher {
        downloads: Arc::clone(&resolver.downloads),
        planner: Arc::clone(&parts.planner),
        finder: Arc::clone(finder),
        context: context.clone(),
        copy_permits: Arc::new(Semaphore::new(COPIES_MAX)),
        chunks,
        provenance,
    });
    let bucket_source = Arc::new(BucketSource {
        bucket,
        finder: Arc::clone(finder),
        paths: Arc::clone(&paths),
    });
    let nix_stores = NixStoreSource::start(
        local.clone(),
        context.clone(),
        exchange.clone(),
        tasks.clone(),
        finder.sync.clone(),
    );
    let finder = Arc::clone(finder);
    let sources = ClusterSources {
        races: RaceSourceFinder::new(Arc::clone(&finder), queues, Arc::clone(&resolver.upstreams)),
        view: context.view.clone(),
        peers: Arc::new(PeerSource { finder, paths }),
        bucket: bucket_source,
        held: HeldRequests::default(),
        names: Arc::clone(names),
        nix_stores,
    };
    (Arc::new(sources), progress)
}

/// How long a node that stops waits for copies. By default, launchd kills a service after 20 s.
const STOP_HANDOVER_MAX: Duration = Duration::from_secs(10);
