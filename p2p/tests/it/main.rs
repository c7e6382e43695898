//! Tests of this crate's public API, one module per area.

mod buffered_log;
mod builds;
mod checkpoints;
mod cluster;
mod commits;
mod directory;
mod golden;
mod keeping;
mod long_paths;
mod membership;
mod network;
mod private;
mod relay;
mod replica;
