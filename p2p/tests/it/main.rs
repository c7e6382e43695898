//! Tests of this crate's public API, one module per area.

mod builds;
mod checkpoints;
mod cluster;
mod commits;
mod directory;
mod golden;
mod handover;
mod keeping;
mod long {
    mod collector;
}
mod long_paths;
mod membership;
mod network;
mod private;
mod relay;
mod replica;
