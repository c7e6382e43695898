//! The components of a cluster member, and the order in which they are created.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use tokio::sync::watch;

use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::{HasLogWriter, LogWriter};
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::names::{NodeLabel, NodeNames};
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::AttachmentTracker;
use crate::cluster::paths::outbox::Outbox;
use crate::cluster::paths::planner::PathPlanner;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::paths::promises::bucket_copies::BucketCopyChecker;
use crate::cluster::paths::promises::capacity::CapacityTracker;
use crate::cluster::paths::promises::shortage::ShortageStats;
use crate::cluster::paths::retention::PathRetention;
use crate::cluster::provenance::NarProvenance;
use crate::cluster::replica::driver::ReplicationCounters;
use crate::cluster::replica::member_records::MemberRecords;
use crate::cluster::requests::finder::PathFinder;
use crate::cluster::requests::push_notices::PushNotices;
use crate::cluster::requests::remote_signing::RemoteSigningState;
use crate::cluster::requests::startup_sync::StartupSync;

/// This node as a member of a cluster: the context, and the components of this layer. A component calls only earlier
/// ones. Most of their methods block, so async code calls them inside [`HasLogWriter::blocking`].
pub(crate) struct Member {
    pub(crate) context: ClusterContext,
    /// Publishes this node's certificate, heartbeats and departure.
    pub(crate) records: Arc<MemberRecords>,
    pub(crate) promises: Arc<PromiseLedger>,
    /// Recent checks that the bucket has a path, on which eviction, handovers and leaving the cluster rely.
    pub(crate) bucket_copies: Arc<BucketCopyChecker>,
    /// The counts of paths with too few copies, which background scans update and `status` shows.
    pub(crate) shortage: ShortageStats,
    /// The space below the store's size cap. Pushes and requested copies reserve it, and handovers free it.
    pub(crate) capacity: CapacityTracker,
    /// Publishes paths.
    pub(crate) announcer: Arc<PathAnnouncer>,
    /// Publishes build logs and realisations.
    pub(crate) attachments: Arc<AttachmentTracker>,
    /// Pins and expires paths.
    pub(crate) retention: Arc<PathRetention>,
    /// Decides what to do with each stored path.
    pub(crate) planner: Arc<PathPlanner>,
    /// Publishes the settings of caches.
    pub(crate) configs: Arc<CacheConfigWriter>,
    /// Makes the local caches follow the directory.
    pub(crate) applier: Arc<DirectoryApplier>,
    pub(crate) notices: Arc<PushNotices>,
    /// Looks up the paths that members have, in the directory or by querying them.
    pub(crate) finder: Arc<PathFinder>,
    /// Tracks which caches are entitled to a NAR's chunks, so that deduplication cannot leak private data.
    pub(crate) provenance: Arc<NarProvenance>,
    /// Tracks the pushed paths that this node has asked a member with the cache's key to sign.
    pub(crate) signings: Arc<RemoteSigningState>,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) names: NodeNames,
    pub(crate) counters: watch::Receiver<ReplicationCounters>,
}

impl Member {
    pub(super) fn new(
        context: ClusterContext,
        outbox: Outbox,
        addresses: Arc<AddressBook>,
        names: NodeNames,
        sync: StartupSync,
        counters: watch::Receiver<ReplicationCounters>,
    ) -> Self {
        let promises = Arc::new(PromiseLedger::new(context.clone()));
        let announcer = PathAnnouncer::new(context.clone(), outbox, promises.clone());
        let announcer = Arc::new(announcer);
        let attachments = Arc::new(AttachmentTracker::new(context.clone(), promises.clone()));
        let retention = Arc::new(PathRetention::new(context.clone(), announcer.clone()));
        let planner = Arc::new(PathPlanner::new(
            context.clone(),
            promises.clone(),
            announcer.clone(),
            attachments.clone(),
            retention.clone(),
        ));
        let configs = CacheConfigWriter::new(context.clone(), announcer.clone(), retention.clone());
        let configs = Arc::new(configs);
        let applier = Arc::new(DirectoryApplier::new(
            context.clone(),
            announcer.clone(),
            retention.clone(),
            planner.clone(),
            configs.clone(),
        ));
        let notices = Arc::new(PushNotices::new(context.clone()));
        Self {
            bucket_copies: Arc::new(BucketCopyChecker::new(context.clone())),
            shortage: ShortageStats::default(),
            capacity: CapacityTracker::new(context.local.store.clone()),
            records: Arc::new(MemberRecords::new(context.clone())),
            finder: Arc::new(PathFinder::new(context.clone(), notices.clone(), sync)),
            provenance: Arc::new(NarProvenance::new(context.clone())),
            signings: Arc::default(),
            context,
            promises,
            announcer,
            attachments,
            retention,
            planner,
            configs,
            applier,
            notices,
            addresses,
            names,
            counters,
        }
    }

    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.label_of(node).name.unwrap_or_else(|| node.to_string())
    }

    pub(crate) fn label_of(&self, node: NodeId) -> NodeLabel {
        self.names.member_label(&self.context, node)
    }
}

impl HasLogWriter for Member {
    fn writer(&self) -> &LogWriter {
        &self.context.log
    }
}
