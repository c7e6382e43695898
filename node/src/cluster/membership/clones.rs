//! Detects that a second process runs with this node's identity, as on a cloned machine.
//!
//! Other members mistake each copy's connection for a restart of the other copy, so neither stays connected. In each
//! handshake a node signs a note about its current start, and members hand such notes back. From them,
//! [`CloneDetector`] proves that two starts overlap.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::clone_detection::CloneDetector;
use attic_p2p::network::NetworkHandle;
use attic_p2p::transport::gate::{AdmissionGate, GateResponse, RefusalReason};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::cluster::files::ClusterFiles;
use crate::sys::clock::until_next_second;
use crate::sys::file::FileError;
use crate::sys::random::random;
use crate::sys::worker::Worker;

/// Collects the evidence of a clone. [`CloneDetectingGate`] feeds it each handshake; publishing and `status` query it.
pub(crate) struct CloneTracker {
    files: ClusterFiles,
    state: Mutex<CloneEvidence>,
}

struct CloneEvidence {
    detector: CloneDetector,
    /// When the latest proof arrived. It is cleared when the clone is gone.
    proven_at: Option<Instant>,
    was_proven: bool,
}

impl CloneTracker {
    pub(crate) fn new(identity: &Identity, files: ClusterFiles) -> Self {
        let state = Mutex::new(CloneEvidence {
            detector: CloneDetector::new(identity.clone(), u64::from_le_bytes(random())),
            proven_at: None,
            was_proven: false,
        });
        Self { files, state }
    }

    pub(crate) fn is_clone_running(&self) -> bool {
        self.state.lock().proven_at.is_some()
    }

    /// Returns whether a clone ran at any time during this membership, so that another machine may still use this
    /// node's id. Blocks on the disk.
    pub(crate) fn has_clone_run(&self) -> bool {
        let was_proven = self.state.lock().was_proven;
        was_proven || self.files.path(CLONED).exists()
    }

    fn expire_proof(&self) {
        let mut state = self.state.lock();
        if state.proven_at.take_if(|at| at.elapsed() > QUIET).is_some() {
            tracing::info!("the copy of this node no longer runs");
        }
    }

    fn receive_handshake(&self, remote: NodeId, message: &[u8]) {
        let mut state = self.state.lock();
        if !state.detector.receive(remote, message) {
            return;
        }
        state.was_proven = true;
        if state.proven_at.replace(Instant::now()).is_none() {
            tracing::error!("a copy of this node's data directory runs too: pushes are refused");
        }
    }
}

/// The background worker that records on disk that a clone has run, and notices when it is gone.
pub(crate) struct CloneWatcher {
    clones: Arc<CloneTracker>,
    network: NetworkHandle,
    /// Whether this process has written the [`CLONED`] file.
    is_marked: bool,
}

impl CloneWatcher {
    pub(crate) fn new(clones: &Arc<CloneTracker>, network: &NetworkHandle) -> Self {
        Self {
            clones: Arc::clone(clones),
            network: network.clone(),
            is_marked: false,
        }
    }
}

impl Worker for CloneWatcher {
    type Error = FileError;

    fn name(&self) -> &'static str {
        "watcher of clones"
    }

    async fn step(&mut self) -> Result<Duration, FileError> {
        let clones = &self.clones;
        let status = self.network.status();
        if status.peers.iter().any(|peer| peer.since.elapsed() > QUIET) {
            clones.expire_proof();
        }
        if !self.is_marked && clones.is_clone_running() {
            clones.files.save_text(CLONED, String::new()).await?;
            self.is_marked = true;
        }
        Ok(until_next_second())
    }
}

/// Wraps the transport's gate, and adds the signed notes to its messages.
pub(crate) struct CloneDetectingGate<G> {
    pub(crate) inner: G,
    pub(crate) clones: Arc<CloneTracker>,
}

impl<G: AdmissionGate> AdmissionGate for CloneDetectingGate<G> {
    fn hello(&self, remote: NodeId) -> Vec<u8> {
        let mut hello = self.inner.hello(remote);
        self.clones.state.lock().detector.append(remote, &mut hello);
        hello
    }

    fn respond(&self, remote: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let response = self.inner.respond(remote, hello);
        let hello = hello.to_vec();
        Box::pin(async move {
            let mut response = response.await;
            if response.admit {
                self.clones.receive_handshake(remote, &hello);
                let mut state = self.clones.state.lock();
                state.detector.append(remote, &mut response.reply);
            }
            response
        })
    }

    fn refusal_on_web(&self, remote: NodeId, hello: &[u8]) -> Option<Vec<u8>> {
        self.inner.refusal_on_web(remote, hello)
    }

    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), RefusalReason> {
        self.inner.accept(remote, reply)?;
        self.clones.receive_handshake(remote, reply);
        Ok(())
    }

    fn is_from_newcomer(&self, reply: &[u8]) -> bool {
        self.inner.is_from_newcomer(reply)
    }
}

/// This marker file exists once a clone has run.
const CLONED: &str = "cloned";
/// A clone is gone when a connection has lasted this long, and no proof has come meanwhile.
const QUIET: Duration = Duration::from_secs(10);
