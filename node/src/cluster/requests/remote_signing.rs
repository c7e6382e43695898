//! Tracks remote signing: a member without a cache's signing key has its pushes signed by a *signer*, which has the
//! key. The requester grants the signer access to the NAR, which the signer reads and verifies in a task before it
//! signs. Meanwhile the signer replies `Working`, and the requester repeats its request.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use attic_p2p::ids::NodeId;
use attic_store::NarHash;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;

use crate::cluster::network::query::SignReply;

/// The state of both sides. `service/push/signing.rs` uses it as the requester, and `sign_for_peer.rs` as the signer.
pub(crate) struct RemoteSigningState {
    /// The signing tasks that this node is running for peers.
    tasks: Mutex<BTreeMap<SigningTaskKey, watch::Receiver<SignReply>>>,
    /// Counts the live [`NarReadGrant`]s for each signer and NAR, since several pushes may need the same one.
    granted: Mutex<BTreeMap<(NodeId, NarHash), usize>>,
    /// Encoded path records (narinfos) that are too long for a request. The request has only their hash, the key here.
    long_paths: Mutex<BTreeMap<[u8; 32], Weak<Bytes>>>,
    /// Each client request that needs remote signing takes one permit.
    pub(crate) requests: Arc<Semaphore>,
}

impl Default for RemoteSigningState {
    fn default() -> Self {
        Self {
            tasks: Mutex::default(),
            granted: Mutex::default(),
            long_paths: Mutex::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }
}

impl RemoteSigningState {
    /// Lets a node read a NAR for as long as the grant lives.
    pub(crate) fn grant(&self, node: NodeId, nar: NarHash) -> NarReadGrant<'_> {
        *self.granted().entry((node, nar)).or_default() += 1;
        NarReadGrant(self, (node, nar))
    }

    /// Returns whether `node` may read the NAR in order to sign it.
    pub(crate) fn is_granted(&self, node: NodeId, nar: &NarHash) -> bool {
        self.granted().contains_key(&(node, *nar))
    }

    /// Lets signers fetch a path record by its hash, for as long as the returned handle lives.
    pub(crate) fn offer_long_path(&self, message: Bytes) -> ([u8; 32], Arc<Bytes>) {
        let hash = *blake3::hash(&message).as_bytes();
        let mut paths = self.long_paths.lock();
        paths.retain(|_, path| path.strong_count() > 0);
        let existing = paths.get(&hash).and_then(Weak::upgrade);
        let handle = existing.unwrap_or_else(|| Arc::new(message));
        paths.insert(hash, Arc::downgrade(&handle));
        (hash, handle)
    }

    /// Returns an offered path record. Only a signer, or a node that has the record already, knows the hash.
    pub(crate) fn long_path(&self, hash: &[u8; 32]) -> Option<Bytes> {
        let handle = self.long_paths.lock().get(hash)?.upgrade()?;
        Some(Bytes::clone(&handle))
    }

    /// Runs a signing task for a peer, and sends its reply to `status`. Even after a panic it removes the task's entry,
    /// because the peer would otherwise be told forever that the task is still `Working`.
    pub(crate) async fn run(
        &self,
        key: SigningTaskKey,
        status: watch::Sender<SignReply>,
        work: impl FnOnce() -> SignReply + Send + 'static,
    ) {
        let reply = spawn_blocking(work).await;
        // A panic is already logged.
        status.send_replace(reply.unwrap_or_else(|_| {
            SignReply::Failed("the node failed; its log has the cause".to_owned())
        }));
        self.tasks().remove(&key);
    }

    pub(crate) fn granted(&self) -> MutexGuard<'_, BTreeMap<(NodeId, NarHash), usize>> {
        self.granted.lock()
    }

    pub(crate) fn tasks(
        &self,
    ) -> MutexGuard<'_, BTreeMap<SigningTaskKey, watch::Receiver<SignReply>>> {
        self.tasks.lock()
    }
}

/// The requester and the hash of its request.
type SigningTaskKey = (NodeId, [u8; 32]);

/// A guard that lets one signer read one NAR until it is dropped.
pub(crate) struct NarReadGrant<'a>(&'a RemoteSigningState, (NodeId, NarHash));

impl Drop for NarReadGrant<'_> {
    fn drop(&mut self) {
        let NarReadGrant(signing_state, key) = *self;
        let mut granted = signing_state.granted();
        if let Some(count @ 2..) = granted.remove(&key) {
            granted.insert(key, count - 1);
        }
    }
}

/// At most this many client requests use remote signing at once. Further clients must retry.
const REQUESTS_MAX: usize = 128;
