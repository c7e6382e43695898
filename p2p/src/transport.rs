//! The layers of one connection, below the [`network`](crate::network). [`upgrade`] stacks them.

pub(crate) mod circuits;
pub mod gate;
pub(crate) mod handshakes;
mod meter;
mod muxer;
pub(crate) mod probe;
pub(crate) mod relay_server;
mod send_queue;
mod tap;
pub(crate) mod tcp;
pub mod upgrade;
pub mod web;

/// The default for TCP. BBR paces by the measured rate, so a lossy link does not slow it down.
pub const DEFAULT_CONGESTION_CONTROL: &str = "bbr";
