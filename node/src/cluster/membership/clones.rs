//! Notices that a copy of this node runs, as on a cloned machine.
//!
//! A member takes each copy's connection for a restart of the other, so neither stays connected.
//! The proof comes in those handshakes: see [`Starts`]. Older members pass none on, so a node without
//! a lasting connection also dials the addresses that it had before, where its original may be.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::starts::Starts;
use attic_p2p::network::{Network, Status};
use attic_p2p::transport::gate::{Gate, GateResponse, Refusal};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use crate::cluster::files::ClusterFiles;
use crate::cluster::network::addresses::{Reach, ip_of};
use crate::sys::clock::until_next_second;
use crate::sys::file::FileError;
use crate::sys::random::random;
use crate::sys::worker::Worker;

/// Detects other machines that run with this node's identity.
pub(crate) struct Clones {
    files: ClusterFiles,
    state: Mutex<CloneState>,
}

struct CloneState {
    starts: Starts,
    /// The latest proof, until the clone is gone.
    proven_at: Option<Instant>,
    was_proven: bool,
    /// Whether there was a handshake since the former addresses were last considered.
    has_met: bool,
}

impl Clones {
    pub(crate) fn new(identity: &Identity, files: ClusterFiles) -> Clones {
        let state = Mutex::new(CloneState {
            starts: Starts::new(identity.clone(), u64::from_le_bytes(random())),
            proven_at: None,
            was_proven: false,
            has_met: false,
        });
        Clones { files, state }
    }

    /// Whether a clone runs now.
    pub(crate) fn is_running(&self) -> bool {
        self.state.lock().proven_at.is_some()
    }

    /// Whether a clone ran at any time of this membership, so that another machine may still use
    /// this node's id. Blocks on the disk.
    pub(crate) fn has_run(&self) -> bool {
        let was_proven = self.state.lock().was_proven;
        was_proven || self.files.path(CLONED).exists()
    }

    fn forget_old_proof(&self) {
        let mut state = self.state.lock();
        if state.proven_at.take_if(|at| at.elapsed() > QUIET).is_some() {
            tracing::info!("the copy of this node no longer runs");
        }
    }

    fn receive(&self, remote: NodeId, message: &[u8]) {
        let mut state = self.state.lock();
        state.has_met = true;
        if !state.starts.receive(remote, message) {
            return;
        }
        state.was_proven = true;
        if state.proven_at.replace(Instant::now()).is_none() {
            tracing::error!("a copy of this node's data directory runs too: pushes are refused");
        }
    }
}

/// Looks for a clone, and notices when it is gone.
pub(crate) struct CloneWatcher {
    clones: Arc<Clones>,
    network: Network,
    /// The addresses that this node has had.
    known: Vec<Multiaddr>,
    is_saved: bool,
    is_marked: bool,
}

impl CloneWatcher {
    pub(crate) fn new(clones: &Arc<Clones>, network: &Network) -> CloneWatcher {
        let saved = clones.files.list(OWN_ADDRESSES);
        CloneWatcher {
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
        self.is_saved &= !remember(&mut self.known, &status.listen_addresses);
        let has_met = std::mem::take(&mut clones.state.lock().has_met);
        if status.peers.iter().any(|peer| peer.since.elapsed() > QUIET) {
            clones.forget_old_proof();
        } else if has_met {
            let former = self
                .known
                .iter()
                .filter(|address| is_vacated(address, &status));
            // The handshake is all that matters.
            join_all(former.map(|address| self.network.dial(address.clone()))).await;
        }
        if !self.is_marked && clones.is_running() {
            clones.files.save_list(CLONED, String::new()).await?;
            self.is_marked = true;
        }
        if !self.is_saved {
            let lines = self.known.iter().map(|address| format!("{address}\n"));
            clones
                .files
                .save_list(OWN_ADDRESSES, lines.collect())
                .await?;
            self.is_saved = true;
        }
        Ok(until_next_second())
    }
}

/// Adds the notes of [`Starts`] to the messages of another gate.
pub(crate) struct CloneGate<G> {
    pub(crate) inner: G,
    pub(crate) clones: Arc<Clones>,
}

impl<G: Gate> Gate for CloneGate<G> {
    fn hello(&self, remote: NodeId) -> Vec<u8> {
        let mut hello = self.inner.hello(remote);
        self.clones.state.lock().starts.append(remote, &mut hello);
        hello
    }

    fn respond(&self, remote: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let response = self.inner.respond(remote, hello);
        let hello = hello.to_vec();
        Box::pin(async move {
            let mut response = response.await;
            if response.admit {
                self.clones.receive(remote, &hello);
                let mut state = self.clones.state.lock();
                state.starts.append(remote, &mut response.reply);
            }
            response
        })
    }

    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), Refusal> {
        self.inner.accept(remote, reply)?;
        self.clones.receive(remote, reply);
        Ok(())
    }

    fn is_from_newcomer(&self, reply: &[u8]) -> bool {
        self.inner.is_from_newcomer(reply)
    }
}

/// Puts the current addresses that other machines can dial first. Returns whether one is new.
fn remember(known: &mut Vec<Multiaddr>, current: &[Multiaddr]) -> bool {
    let is_routed =
        |address: &&Multiaddr| ip_of(address).is_some() && Reach::of(address) == Reach::Routed;
    let current: Vec<Multiaddr> = current
        .iter()
        .filter(is_routed)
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

/// Whether neither this machine nor a connected peer is at an address.
fn is_vacated(address: &Multiaddr, status: &Status) -> bool {
    let of_peers = status.peers.iter().flat_map(|peer| &peer.addresses);
    let mut taken = status.listen_addresses.iter().chain(of_peers);
    taken.all(|other| ip_of(other) != ip_of(address))
}

/// Exists once a clone has run.
const CLONED: &str = "cloned";
/// This node's latest addresses, one a line.
const OWN_ADDRESSES: &str = "own-addresses";
const OWN_ADDRESSES_MAX: usize = 8;
/// A clone is gone when a connection has lasted this long, and no proof has come meanwhile.
const QUIET: Duration = Duration::from_secs(10);
