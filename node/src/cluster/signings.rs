//! The signing jobs that members run for each other, and the NARs lent for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_store::NarHash;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;

use crate::cluster::query::SignReply;

/// Paths that nodes sign for each other.
pub(crate) struct Signings {
    /// Running jobs for peers.
    jobs: Mutex<BTreeMap<JobKey, watch::Receiver<SignReply>>>,
    /// Reference counts of the NARs that each signer may read.
    lent: Mutex<BTreeMap<(NodeId, NarHash), usize>>,
    /// One permit per client request that needs remote signing.
    pub(crate) requests: Arc<Semaphore>,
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

impl Signings {
    /// Lets a node read a NAR for as long as the loan lives.
    pub(crate) fn lend(&self, node: NodeId, nar: NarHash) -> Loan<'_> {
        *self.lent().entry((node, nar)).or_default() += 1;
        Loan(self, (node, nar))
    }

    /// Whether `node` may read the NAR in order to sign it.
    pub(crate) fn is_lent(&self, node: NodeId, nar: &NarHash) -> bool {
        self.lent().contains_key(&(node, *nar))
    }

    /// Runs a blocking job and publishes its reply. Always removes the entry, which would otherwise
    /// report `Working` forever.
    pub(crate) async fn run(
        &self,
        key: JobKey,
        status: watch::Sender<SignReply>,
        work: impl FnOnce() -> SignReply + Send + 'static,
    ) {
        let reply = spawn_blocking(work).await;
        // A panic is already logged.
        let failed = |_| SignReply::Failed("the node failed; its log has the cause".to_owned());
        status.send_replace(reply.unwrap_or_else(failed));
        self.jobs().remove(&key);
    }

    pub(crate) fn lent(&self) -> MutexGuard<'_, BTreeMap<(NodeId, NarHash), usize>> {
        self.lent.lock()
    }

    pub(crate) fn jobs(&self) -> MutexGuard<'_, BTreeMap<JobKey, watch::Receiver<SignReply>>> {
        self.jobs.lock()
    }
}

/// The requester and the hash of its request.
type JobKey = (NodeId, [u8; 32]);

/// A NAR that one node may read.
pub(crate) struct Loan<'a>(&'a Signings, (NodeId, NarHash));

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let Loan(signings, key) = *self;
        let mut lent = signings.lent();
        if let Some(count @ 2..) = lent.remove(&key) {
            lent.insert(key, count - 1);
        }
    }
}

/// Maximum concurrent client requests that need remote signing. Further clients must retry.
const REQUESTS_MAX: usize = 128;
