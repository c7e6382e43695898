//! Puts the parts of a member together, and takes them apart when the node leaves or stops.

use std::sync::Arc;

use attic_p2p::ids::{ClusterId, NodeId};
use tokio::sync::{Semaphore, mpsc, watch};

use crate::bucket::SharedBucket;
use crate::builds::Builds;
use crate::cluster::directory::provenance::Provenance;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::error::ClusterError;
use crate::cluster::files::{ClusterFiles, Credentials, NAMES};
use crate::cluster::membership::members::Members;
use crate::cluster::network::addresses::AddressBook;
use crate::cluster::network::names::{Names, NodeLabel};
use crate::cluster::network::peers::Peers;
use crate::cluster::replica::runtime::{Counters, RuntimeEvent};
use crate::cluster::requests::finder::Finder;
use crate::cluster::requests::pull::PullClient;
use crate::cluster::requests::signings::Signings;
use crate::cluster::start::{Occasion, Owners, Started, start};
use crate::cluster::tasks::ClusterTasks;
use crate::download::Downloads;
use crate::download::table::COPIES_MAX;
use crate::durable::backlog::Backlog;
use crate::durable::check::BucketChecker;
use crate::durable::collect::BucketCollector;
use crate::durable::index::update_index;
use crate::durable::scrub::scrub;
use crate::durable::write_behind::WriteBehind;
use crate::exchange::Exchange;
use crate::jobs::copies::handover::{hand_over_when_full, review_when_due};
use crate::jobs::copies::promiser::Promiser;
use crate::jobs::copies::replicate::Replicator;
use crate::jobs::member::announce::{announce_backlog, prune_when_due};
use crate::jobs::member::cluster_key::follow_rights;
use crate::jobs::member::persist::{persist, save_names};
use crate::jobs::member::renewal::renew;
use crate::jobs::state::{Jobs, JobsCluster};
use crate::local::Local;
use crate::provider::chunks::{ChunkProvider, ChunkProviderParts};
use crate::provider::deltas::DeltaEncoder;
use crate::provider::nix_store::NixStoreProvider;
use crate::provider::upstream::UpstreamProvider;
use crate::resolve::{ClusterSources, Resolver};
use crate::source::bucket::BucketSource;
use crate::source::chunks::ChunkFetcher;
use crate::source::chunks::holders::ClusterHolders;
use crate::source::cluster_path::ClusterPaths;
use crate::source::nix_stores::NixStores;
use crate::source::peers::PeerSource;
use crate::source::upstream::delegate::Delegates;
use crate::sys::task::blocking;

mod metrics;

/// The parts of a member. Only operations see them together: each part is given those that it uses.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) name: String,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    pub(crate) owners: Owners,
    pub(crate) promiser: Arc<Promiser>,
    pub(crate) peers: Peers,
    pub(crate) finder: Arc<Finder>,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) names: Arc<Names>,
    pub(crate) exchange: Exchange,
    pub(crate) pulls: Arc<PullClient>,
    pub(crate) signings: Arc<Signings>,
    pub(crate) sources: Arc<ClusterSources>,
    pub(crate) providers: Providers,
    pub(crate) builds: Builds,
    /// With a bucket.
    pub(crate) collector: Option<Arc<BucketCollector>>,
    pub(crate) tasks: ClusterTasks,
    counters: watch::Receiver<Counters>,
}

pub(crate) struct Providers {
    chunks: ChunkProvider,
    pub(crate) nix_store: Arc<NixStoreProvider>,
    pub(crate) upstream: UpstreamProvider,
}

impl Cluster {
    /// Starts all parts and their tasks. The caller handles the [`RuntimeEvent`].
    ///
    /// **Errors**: nothing is left running.
    pub(super) async fn start(
        jobs: &Jobs,
        resolver: &Resolver,
        checker: &Arc<BucketChecker>,
        credentials: Credentials,
        occasion: Occasion,
    ) -> Result<(Cluster, mpsc::Receiver<RuntimeEvent>), ClusterError> {
        let local = &jobs.local;
        let tasks = ClusterTasks::default();
        let id = credentials.genesis.cluster_id();
        let name = credentials.genesis.name.to_string();
        let opening = Arc::clone(local);
        let (bucket, names) = blocking(move || open_files(&opening, id)).await?;
        let started = start(local, credentials, occasion, &tasks).await?;
        let (sources, progress) = sources(&started, bucket.clone(), &resolver.downloads, &tasks);
        let Started {
            owners,
            peers,
            exchange,
            ..
        } = started;
        let paths = &sources.peers.paths;
        let signings = Arc::<Signings>::default();
        let deltas = DeltaEncoder::new(Arc::new(peers.clone()));
        let providers = Providers {
            chunks: ChunkProvider::start(ChunkProviderParts {
                cluster: id,
                store: local.store.clone(),
                downloads: Arc::clone(&resolver.downloads),
                exchange: exchange.clone(),
                permission: paths.provenance.clone(),
                deltas: Arc::clone(&deltas),
                gained: progress,
                streams: started.streams,
            }),
            nix_store: Arc::new(NixStoreProvider::new(
                local.clone(),
                peers.clone(),
                exchange.clone(),
                deltas,
            )),
            upstream: UpstreamProvider {
                local: Arc::clone(local),
                view: peers.view.clone(),
                exchange: exchange.clone(),
                signings: Arc::clone(&signings),
                upstreams: Arc::clone(&resolver.upstreams),
                downloads: Arc::clone(&resolver.downloads),
            },
        };
        let collector = bucket.map(|bucket| {
            let writer = Arc::new(WriteBehind::new(
                bucket,
                Arc::clone(paths),
                owners.configs.clone(),
            ));
            let checker = Arc::clone(checker);
            let history = Arc::clone(&jobs.history);
            Arc::new(BucketCollector::new(
                writer,
                checker,
                history,
                tasks.clone(),
            ))
        });
        let names = Arc::new(names);
        let nix_stores = Arc::clone(&sources.nix_stores);
        let cluster = Cluster {
            builds: Builds::new(local.clone(), peers.clone(), names.clone(), nix_stores),
            view: peers.view.clone(),
            members: Arc::clone(&owners.member_records.members),
            promiser: Arc::new(Promiser::new(
                owners.promises.clone(),
                Arc::clone(paths),
                tasks.clone(),
            )),
            finder: started.finder,
            addresses: started.addresses,
            pulls: Arc::new(PullClient::new(peers.network.clone(), exchange.clone())),
            counters: started.counters,
            id,
            name,
            names,
            owners,
            peers,
            exchange,
            signings,
            sources,
            providers,
            collector,
            tasks,
        };
        cluster.start_jobs();
        Ok((cluster, started.news))
    }

    fn start_jobs(&self) {
        let Owners {
            member_records,
            promises,
            announcer,
            configs,
            applier,
            ..
        } = &self.owners;
        let tasks = &self.tasks;
        let state = (
            member_records.clone(),
            applier.clone(),
            self.addresses.clone(),
        );
        tasks.spawn_loop(
            "saver of addresses",
            state,
            |(records, applier, addresses)| persist(records, applier, addresses),
        );
        let state = (announcer.clone(), configs.clone(), Arc::default());
        tasks.spawn_loop("announcer", state, |(announcer, configs, has_begun)| {
            announce_backlog(announcer, configs, has_begun)
        });
        let state = (
            applier.clone(),
            announcer.clone(),
            self.peers.events.clone(),
        );
        tasks.spawn_loop("pruner", state, |(applier, announcer, events)| {
            prune_when_due(applier, announcer, events)
        });
        let state = (
            member_records.clone(),
            self.peers.clone(),
            self.names.clone(),
        );
        tasks.spawn_loop("saver of names", state, |(records, peers, names)| {
            save_names(records, peers, names)
        });
        let state = (member_records.clone(), self.peers.clone());
        tasks.spawn_loop("certificate renewer", state.clone(), |(records, peers)| {
            renew(records, peers)
        });
        tasks.spawn_loop("follower of rights", state, |(records, peers)| {
            follow_rights(records, peers)
        });
        tasks.spawn_loop("replicator", self.promiser.clone(), |promiser| {
            Replicator::new(promiser).run()
        });
        tasks.spawn_loop("handover", self.promiser.clone(), hand_over_when_full);
        let state = (promises.clone(), announcer.clone());
        tasks.spawn_loop("reviewer of promises", state, |(promises, announcer)| {
            review_when_due(promises, announcer)
        });
        tasks.spawn_loop(
            "announcer of the Nix store",
            self.providers.nix_store.clone(),
            NixStoreProvider::announce,
        );
        tasks.spawn_loop(
            "watcher of Nix stores",
            self.sources.nix_stores.clone(),
            NixStores::watch_members,
        );
        tasks.spawn_loop(
            "exchange of builds",
            self.builds.exchange.clone(),
            |exchange| exchange.run(),
        );
        tasks.spawn_loop("watcher of builds", self.builds.own.clone(), |own| {
            own.watch()
        });
        if let Some(collector) = &self.collector {
            let writer = &collector.writer;
            let state = (
                writer.bucket.clone(),
                self.peers.clone(),
                writer.backlog.clone(),
            );
            tasks.spawn_loop("bucket indexer", state, |(bucket, peers, backlog)| {
                update_index(bucket, peers, backlog)
            });
            tasks.spawn_loop("bucket writer", writer.clone(), WriteBehind::run);
            tasks.spawn_loop("bucket scrubber", collector.clone(), scrub);
            tasks.spawn_loop(
                "bucket collector",
                collector.clone(),
                BucketCollector::run_periodically,
            );
        }
    }

    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.names.name_of(&self.peers.network, node)
    }

    pub(crate) fn label_of(&self, node: NodeId) -> NodeLabel {
        self.names.label_of(&self.peers.network, node)
    }

    pub(crate) fn paths(&self) -> &Arc<ClusterPaths> {
        &self.sources.peers.paths
    }

    pub(crate) fn bucket(&self) -> Option<&Arc<SharedBucket>> {
        Some(&self.collector.as_ref()?.writer.bucket)
    }

    pub(crate) fn backlog(&self) -> Option<&Backlog> {
        Some(&self.collector.as_ref()?.writer.backlog)
    }

    /// The collector, if this node is a keeper.
    pub(crate) fn keeper(&self) -> Option<&Arc<BucketCollector>> {
        let collector = self.collector.as_ref()?;
        if !self.peers.am_keeper() {
            return None;
        }
        Some(collector)
    }

    pub(super) fn for_jobs(&self) -> JobsCluster {
        JobsCluster {
            owners: self.owners.clone(),
            peers: self.peers.clone(),
            paths: Arc::clone(self.paths()),
            bucket: self.bucket().cloned(),
        }
    }

    pub(super) fn delegates(&self) -> Delegates {
        let peers = self.peers.clone();
        let pulls = Arc::clone(&self.pulls);
        Delegates::new(
            peers,
            pulls,
            self.owners.announcer.clone(),
            self.finder.clone(),
        )
    }

    /// Before a stop: hands new paths over to the peers and to the bucket's journal.
    pub(crate) async fn hand_over_pushes(&self) {
        Replicator::new(Arc::clone(&self.promiser))
            .hand_over_pushes()
            .await;
        if let Some(keeper) = self.keeper() {
            keeper.writer.backlog.finish().await;
        }
        Replicator::new(Arc::clone(&self.promiser))
            .warn_of_sole_pushes(&self.owners.announcer)
            .await;
    }

    /// Stops all tasks and waits for them.
    pub(crate) async fn stop(&self) {
        self.paths().chunks.stop();
        self.providers.chunks.shutdown().await;
        self.exchange.shutdown().await;
        self.peers.network.shutdown().await;
        self.tasks.shutdown().await;
    }
}

/// The bucket's index and the saved names. Blocks on the disk.
fn open_files(
    local: &Local,
    id: ClusterId,
) -> Result<(Option<Arc<SharedBucket>>, Names), ClusterError> {
    let files = ClusterFiles::new(&local.data);
    let open = |(remote, name)| SharedBucket::open(remote, name, id, &files.bucket());
    let bucket = local.open_bucket(&format!("{id}/")).map(open).transpose()?;
    Ok((bucket.map(Arc::new), Names::read(&files.list(NAMES))))
}

/// The cluster's sources, and the progress of their downloads for the provider of chunks.
fn sources(
    started: &Started,
    bucket: Option<Arc<SharedBucket>>,
    downloads: &Arc<Downloads>,
    tasks: &ClusterTasks,
) -> (
    Arc<ClusterSources>,
    mpsc::Receiver<attic_p2p::provider::Event>,
) {
    let Started {
        owners,
        peers,
        finder,
        exchange,
        ..
    } = started;
    let local = &peers.local;
    let provenance = Arc::new(Provenance::new(Arc::clone(local), peers.view.clone()));
    let holders = Arc::new(ClusterHolders {
        local: Arc::clone(local),
        peers: peers.clone(),
        finder: Arc::clone(finder),
        provenance: Arc::clone(&provenance),
        bucket: bucket.clone(),
    });
    let (chunks, progress) = ChunkFetcher::new(exchange.clone(), bucket.clone(), holders);
    let paths = Arc::new(ClusterPaths {
        downloads: Arc::clone(downloads),
        announcer: Arc::clone(&owners.announcer),
        finder: Arc::clone(finder),
        peers: peers.clone(),
        copies: Arc::new(Semaphore::new(COPIES_MAX)),
        chunks,
        provenance,
    });
    let bucket = bucket.map(|bucket| BucketSource {
        bucket,
        finder: Arc::clone(finder),
        paths: Arc::clone(&paths),
        deadline: local.config.cluster.deadline,
    });
    let nix_stores = NixStores::new(
        local.clone(),
        peers.clone(),
        exchange.clone(),
        tasks.clone(),
    );
    let finder = Arc::clone(finder);
    let sources = ClusterSources {
        peers: Arc::new(PeerSource { finder, paths }),
        bucket: bucket.map(Arc::new),
        nix_stores: Arc::new(nix_stores),
    };
    (Arc::new(sources), progress)
}
