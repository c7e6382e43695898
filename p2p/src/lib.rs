//! The protocols between nodes: cluster membership, the directory of paths, and NAR transfer.
//!
//! The crate has two halves. The *state machines* take events and return actions, with time and randomness as
//! arguments, so a simulator runs the same code as a node. The *network* moves their messages over libp2p.
//!
//! Words to know:
//!
//! - a node's **identity** is its ed25519 key ([`identity`]); its public half names it everywhere;
//! - a **certificate** makes it a member of a cluster, with rights to certain caches ([`membership`]); without one it
//!   does not get past the handshake ([`transport::gate`]);
//! - every node writes a signed **log** of changes ([`record`]), in batches ([`segment`]); the [`directory`] of caches
//!   and paths is derived from all logs, and a [`replica`] syncs them by gossip and reconciliation ([`reconcile`]);
//! - a log's **tip** is its last segment, and to **fold** a segment is to apply it to the directory;
//! - a **keeper** is a member that may write the S3 bucket. It writes a [`journal`] there, and its [`collector`]
//!   deletes the unreferenced packs, which are files of NAR chunks;
//! - the records of a **private** cache are encrypted for its readers ([`private`]);
//! - a **fetch** ([`mod@fetch`]) gets one NAR from several peers at once, a [`provider`] serves its
//!   requests, in the frames of [`wire`];
//! - a **promise** binds a member to keep a path, and [`copies`] decides who is asked for one;
//! - a **claim** tells the others that a member is building a derivation ([`builds`]);
//! - the [`network`] is the one task that owns all connections, each built on the [`transport`].
//!
//! This example works with every later version. All other items of the crate are internal, and may change.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! use attic_p2p::identity::Identity;
//!
//! let file = dir.path().join("identity.key");
//! let first = Identity::load_or_create(&file)?;
//! let again = Identity::load(&file)?;
//! assert_eq!(first.peer_id(), again.peer_id());
//! # Ok(())
//! # }
//! ```

pub mod buffered_log; // Keeps log segments in memory while the disk is full.
pub mod builds;
pub mod bulk; // Carries long-lived streams of frames, for chunks.
pub mod collector;
pub mod control; // Carries small requests and their replies.
pub mod copies;
pub mod dialer; // Decides which peers to dial, and when.
pub mod directory;
pub mod fetch;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod handover; // Passes the duty to keep a path to another member.
pub mod identity;
pub mod ids;
pub mod journal;
pub mod link; // Tracks whether a peer is responsive.
pub mod link_speed; // Estimates how fast a peer is.
pub mod log; // Defines the storage interface for the logs.
pub mod member_list; // Describes the members to the dialer.
pub mod membership;
mod multiaddr; // Inspects libp2p addresses.
pub mod network;
mod peer_state; // Counts a peer's open and late requests.
pub mod peer_stats; // Rates and bans the sources of downloads.
pub mod placement; // Selects nodes by rendezvous hashing.
pub mod private;
pub mod progress; // Decides when a link has stalled.
pub mod provider;
mod raw_record; // Frames the records of a log.
pub mod reconcile;
pub mod record;
mod relay_search; // Finds a relay to a node that cannot be dialed.
pub mod replica;
pub mod request_queue; // Limits the requests to one peer.
pub mod segment;
pub mod signed; // Signs and verifies statements.
pub mod time;
pub mod transport;
pub mod wire;

pub use libp2p::Multiaddr;
