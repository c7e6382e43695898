//! Background jobs that keep data available, and delete it when it is no longer needed:
//! replication, writing to the bucket, scrubbing, expiry, collection, and signing again.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::cluster::Mesh;
use crate::cluster::slot::MeshSlot;
use crate::keeper::bucket_index::tend;
use crate::keeper::chores::{keep, keep_names};
use crate::keeper::collect::{BucketCollector, Collector, Maintainer, Toucher};
use crate::keeper::hand_on::{find_keepers, is_bound};
use crate::keeper::history::Collections;
use crate::keeper::renewal::renew;
use crate::keeper::resign::Resigner;
use crate::keeper::retention::note_use;
use crate::keeper::retire::KeyRetirer;
use crate::local::Local;
use crate::sys::worker::Workers;

pub(crate) mod bucket_gc;
pub(crate) mod bucket_index;
pub(crate) mod bucket_run;
pub(crate) mod chores;
pub(crate) mod collect;
pub(crate) mod dead_packs;
pub(crate) mod hand_on;
pub(crate) mod history;
pub(crate) mod pace;
pub(crate) mod packing;
pub(crate) mod renewal;
pub(crate) mod replicate;
pub(crate) mod resign;
pub(crate) mod retention;
pub(crate) mod retire;
pub(crate) mod scrub;
pub(crate) mod witness;
pub(crate) mod write_behind;

/// The state that background jobs share.
pub(crate) struct Upkeep {
    pub(crate) local: Arc<Local>,
    /// The cluster, while this node is in one.
    pub(crate) mesh: Arc<MeshSlot>,
    pub(crate) collections: Collections,
    /// When the bucket last passed the check that precedes a collection.
    pub(crate) bucket_checked_at: Mutex<Option<Instant>>,
}

impl Upkeep {
    /// Starts the jobs that every node runs.
    pub(crate) fn start_jobs(self: &Arc<Self>, workers: &mut Workers) {
        workers.spawn(Collector::new(Arc::clone(self)));
        workers.spawn(Toucher {
            upkeep: Arc::clone(self),
            schedule: Arc::default(),
        });
        workers.spawn(BucketCollector::new(Arc::clone(self)));
        workers.spawn(Maintainer(self.local.store.clone()));
        workers.spawn(KeyRetirer(Arc::clone(self)));
        workers.spawn(Resigner {
            mesh: Arc::clone(&self.mesh),
            walks: Default::default(),
        });
    }

    /// Starts the jobs of a member. They end with the mesh.
    pub(crate) fn start_member_jobs(self: &Arc<Self>, mesh: &Arc<Mesh>) {
        mesh.spawn(keep(Arc::clone(mesh)));
        mesh.spawn(keep_names(Arc::clone(mesh)));
        mesh.spawn(renew(Arc::clone(mesh)));
        mesh.spawn(replicate::replicate(Arc::clone(mesh)));
        mesh.spawn(find_keepers(Arc::clone(mesh)));
        if let Some(bucket) = &mesh.bucket {
            mesh.spawn(tend(mesh.clone(), bucket.clone()));
            mesh.spawn(write_behind::write_behind(mesh.clone(), bucket.clone()));
            mesh.spawn(scrub::scrub(self.clone(), mesh.clone(), bucket.clone()));
        }
    }

    /// Keeps the store from evicting last copies, and remembers the use of the paths that it evicts.
    pub(crate) fn guard_eviction(self: &Arc<Self>) {
        let upkeep = Arc::downgrade(self);
        self.local.store.guard_eviction(move |cache, hash| {
            let Some(upkeep) = upkeep.upgrade() else {
                return true;
            };
            let must_keep = is_bound(&upkeep.local, upkeep.mesh.get().as_deref(), cache, hash);
            if !must_keep {
                note_use(&upkeep, cache, hash);
            }
            must_keep
        });
    }
}
