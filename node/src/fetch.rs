//! Gets a path that this node does not have.
//!
//! [`resolve`] decides which [`source`] supplies it, and [`download`] verifies, serves and stores its NAR. [`ahead`]
//! starts the downloads of a closure before Nix requests them.
//!
//! # How a NAR arrives from members
//!
//! Modules are below `fetch/source/`, unless a crate or `cluster` is named.
//!
//! | way | used for | who judges the member's speed | time limit |
//! |---|---|---|---|
//! | chunks, from all holders: `chunks` | a NAR in a member's cache | `attic_p2p::peer_stats` sizes and assigns the requests; `chunks::slow_holders` turns from a slow wired holder to wireless ones | none for a request, while its link makes progress; `chunks::peer` gives up a stalled holder |
//! | one request, to one holder: `chunks::transfer::small_nar` | the same, up to 4 MiB and from a near holder | `attic_p2p::link_speed`, before the request | 20 s at most, then chunks take over |
//! | pieces, from several sharers: `nix_stores` | a path in a member's Nix store | `nix_stores::link`, by the time that a piece takes | an overdue piece is also requested elsewhere, after 400 ms or more; sharers may postpone all pieces for 230 s |
//! | a pull, in order from one member: `cluster::requests::pull` | a NAR that a member downloads from an upstream for this node, or that this node has to sign | the pull itself, by its progress | 20 s without progress; `upstream::delegate` also limits the transfer, to twice the time of a direct download and at most 150 s |
//!
//! Three judges serve more than one way:
//!
//! - [`attic_p2p::progress`] decides whether a [link](attic_p2p::link) has stalled, which fails its requests.
//! - [`attic_p2p::link_speed`] decides whether a link is so slow that deltas pay off, and whether another outruns it.
//! - `race::choice` compares all members together with the public cache that has signed the path.

pub(crate) mod ahead;
pub(crate) mod download;
pub(crate) mod resolve;
pub(crate) mod source;
