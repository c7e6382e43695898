//! The layers of one connection, below the [`network`](crate::network).
//!
//! | module | role |
//! |---|---|
//! | [`upgrade`] | stacks the layers: TCP or a relay, noise (encryption), the gate, yamux (streams) |
//! | `tcp`, `circuits` | carry the bytes, directly or through a relay |
//! | [`gate`] | admits or refuses the peer |
//! | `muxer` | divides a connection into streams |
//! | `meter`, `send_queue` | measure the bytes and limit their queues, through the stream hooks that `tap` defines |
//! | `probe`, `relay_server` | find out whether this node can be reached, and relay for those that cannot |

pub(crate) mod circuits;
pub mod gate;
mod meter;
mod muxer;
pub(crate) mod probe;
pub(crate) mod relay_server;
mod send_queue;
mod tap;
pub(crate) mod tcp;
pub mod upgrade;

/// The default for TCP. BBR paces by the measured rate, so a lossy link does not slow it down.
pub const DEFAULT_CONGESTION_CONTROL: &str = "bbr";
