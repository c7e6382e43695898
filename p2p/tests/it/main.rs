//! Tests of this crate's public API, one module per area.

mod cluster;
mod collector;
mod directory;
mod golden;
mod handover;
mod long_paths;
mod membership;
mod network;
mod private;
mod relay;
mod replica;
