//! The protocols between nodes: cluster membership, the directory of paths, and NAR transfer.
//!
//! The crate has two halves. The state machines take events and return actions, with time and randomness as arguments,
//! so a simulator runs the same code as a node. The [`network`] is the one task that owns all connections, each built
//! on the [`transport`], and moves their messages over libp2p.
//!
//! Words to know, about [`membership`]:
//!
//! - A node's **identity** is its ed25519 key ([`identity`]). The public half names it everywhere.
//! - A **member** is a node with a **certificate**, which gives it rights to certain caches. Other nodes do not get
//!   past the handshake ([`transport::gate`]). A CI job is a temporary member.
//! - The **cluster key** is the root of trust for all certificates. An **administrator** is a member that has it.
//! - A **ticket** is the line of text with which a node joins ([`membership::ticket`]).
//!
//! About the shared state:
//!
//! - Each member is the **author** of one signed **log**, to which it appends its changes as **records** ([`record`]).
//!   It **announces** something by writing such a record. A **dot** is a record's id ([`ids::RecordId`]).
//! - A log is a hash chain of **segments**, which are numbered batches of records ([`segment`]). Its **tip** is the
//!   last one. Every member's [`replica`] keeps all logs, and syncs them by gossip and reconciliation ([`reconcile`]).
//! - The **directory** is the state of members, caches and paths that each node derives from the logs ([`directory`]).
//!   To **fold** a segment is to apply its records to the directory.
//! - A record is **live** while it has an effect, that is, until it is removed or superseded. A **checkpoint** compacts
//!   a log: it is a series of segments that restate the live records and replace all earlier segments.
//! - The records of a private cache are **sealed**: encrypted for its readers ([`private`]).
//!
//! About paths:
//!
//! - A **version** of a path is the path with one particular NAR.
//! - A **holder** is a member that has announced that it stores a NAR. A **fetch** ([`mod@fetch`]) gets one NAR from
//!   several peers at once, and a [`provider`] serves its requests, in the frames of [`wire`].
//! - A **promise** binds a member to keep a path until another member or the bucket has it ([`handover`]). Only
//!   promised copies count, and [`copies`] decides who is asked for one. A **server** stays on and keeps every path.
//! - A **pin** is a name for a path, which protects it from expiry and eviction.
//! - A **quarantine** removes a faulty path. Only a push by a member that has seen the quarantine brings it back.
//! - A **claim** tells the others that a member is building a derivation ([`builds`]).
//!
//! About the S3 bucket:
//!
//! - A **keeper** is a member that may write the bucket. Its [`collector`] deletes the packs that no path needs.
//! - A keeper's **journal** in the bucket lists the packs that each path needs, and backs up the logs ([`journal`]).
//! - A record is **durable** once a keeper has verified that its data is in the bucket.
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
pub mod dialer;
pub mod directory;
pub mod fetch;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod handover; // Passes the duty to keep a path to another member.
pub mod identity;
pub mod ids;
mod interner; // Numbers long ids.
pub mod journal;
pub mod link; // Tracks whether a peer is responsive.
pub mod link_speed;
pub mod log;
pub mod member_list;
pub mod membership;
mod multiaddr;
pub mod network;
mod network_arrival; // Notices a start, a wake or a move to another network.
mod peer_state; // Counts a peer's open and late requests.
pub mod peer_stats; // Rates and bans the sources of downloads.
pub mod placement; // Selects nodes by rendezvous hashing.
pub mod private;
pub mod progress; // Decides when a link has stalled.
pub mod provider;
pub mod quarantine; // Tells banned contents from suspect ones.
mod raw_record;
pub mod reconcile;
pub mod record;
mod relay_search;
pub mod replica;
pub mod request_queue;
pub mod segment;
pub mod signed;
pub mod time;
pub mod transport;
pub mod wire;

pub use libp2p::Multiaddr;
