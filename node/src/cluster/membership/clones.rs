//! Detects that a second process runs with this node's identity, as on a cloned machine.
//!
//! Other members mistake each copy's connection for a restart of the other copy, so neither stays connected. In each
//! handshake a node signs a note about its current start, and members hand such notes back. From them,
//! [`CloneDetector`] proves that two starts overlap. Older members do not hand notes back, so a node without a lasting
//! connection also dials its own former addresses, where the original may run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::clone_detection::CloneDetector;
use attic_p2p::network::{NetworkHandle, NetworkStatus};
use attic_p2p::transport::gate::{AdmissionGate, GateResponse, RefusalReason};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use crate::cluster::files::ClusterFiles;
use crate::cluster::network::addresses::{AddressScope, ip_of};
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
    /// Whether there was a handshake since the last step of the [`CloneWatcher`].
    had_handshake: bool,
}

impl CloneTracker {
    pub(crate) fn new(identity: &Identity, files: ClusterFiles) -> Self {
        let state = Mutex::new(CloneEvidence {
            detector: CloneDetector::new(identity.clone(), u64::from_le_bytes(random())),
            proven_at: None,
            was_proven: false,
            had_handshake: false,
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
        state.had_handshake = true;
        if !state.detector.receive(remote, message) {
            return;
        }
        state.was_proven = true;
        if state.proven_at.replace(Instant::now()).is_none() {
            tracing::error!("a copy of this node's data directory runs too: pushes are refused");
        }
    }
}

/// The background worker that dials this node's former addresses to find a clone, and notices when it is gone.
pub(crate) struct CloneWatcher {
    clones: Arc<CloneTracker>,
    network: NetworkHandle,
    /// This node's current and former addresses, the newest first. `is_saved` is whether [`OWN_ADDRESSES`] has them.
    known: Vec<Multiaddr>,
    is_saved: bool,
    /// Whether this process has written the [`CLONED`] file.
    is_marked: bool,
}

impl CloneWatcher {
    pub(crate) fn new(clones: &Arc<CloneTracker>, network: &NetworkHandle) -> Self {
        let saved = clones.files.list(OWN_ADDRESSES);
        Self {
            clones: Arc::clone(clones),
            network: network.clone(),
            known: saved.lines().flat_map(str::parse).collect(),
            is_saved: true,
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
        self.is_saved &= !remember_addresses(&mut self.known, &status.listen_addresses);
        let had_handshake = std::mem::take(&mut clones.state.lock().had_handshake);
        if status.peers.iter().any(|peer| peer.since.elapsed() > QUIET) {
            clones.expire_proof();
        } else if had_handshake {
            let former = self
                .known
                .iter()
                .filter(|address| is_vacated(address, &status));
            // No connection lasts, which suggests a clone. The handshakes bring any proof, so the results are ignored.
            join_all(former.map(|address| self.network.dial(address.clone()))).await;
        }
        if !self.is_marked && clones.is_clone_running() {
            clones.files.save_text(CLONED, String::new()).await?;
            self.is_marked = true;
        }
        if !self.is_saved {
            let lines = self.known.iter().map(|address| format!("{address}\n"));
            let text: String = lines.collect();
            clones.files.save_text(OWN_ADDRESSES, text).await?;
            self.is_saved = true;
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

    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), RefusalReason> {
        self.inner.accept(remote, reply)?;
        self.clones.receive_handshake(remote, reply);
        Ok(())
    }

    fn is_from_newcomer(&self, reply: &[u8]) -> bool {
        self.inner.is_from_newcomer(reply)
    }
}

/// Puts the `current` addresses that other machines can dial at the front of the list. Returns whether one is new.
fn remember_addresses(known: &mut Vec<Multiaddr>, current: &[Multiaddr]) -> bool {
    let current: Vec<Multiaddr> = current
        .iter()
        .filter(|address| {
            ip_of(address).is_some() && AddressScope::of(address) == AddressScope::Routed
        })
        .take(OWN_ADDRESSES_MAX)
        .cloned()
        .collect();
    if current.iter().all(|address| known.contains(address)) {
        return false;
    }
    known.retain(|address| !current.contains(address));
    known.splice(..0, current);
    known.truncate(OWN_ADDRESSES_MAX);
    true
}

/// Returns whether neither this machine nor a connected peer has the IP address of `address`.
fn is_vacated(address: &Multiaddr, status: &NetworkStatus) -> bool {
    let peer_addresses = status.peers.iter().flat_map(|peer| &peer.addresses);
    let mut taken = status.listen_addresses.iter().chain(peer_addresses);
    taken.all(|other| ip_of(other) != ip_of(address))
}

/// This marker file exists once a clone has run.
const CLONED: &str = "cloned";
/// This file lists the node's latest addresses, one per line.
const OWN_ADDRESSES: &str = "own-addresses";
const OWN_ADDRESSES_MAX: usize = 8;
/// A clone is gone when a connection has lasted this long, and no proof has come meanwhile.
const QUIET: Duration = Duration::from_secs(10);
