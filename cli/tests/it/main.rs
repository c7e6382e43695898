//! CLI tests that need no real node: formats, files, exit codes, and the push engine against an
//! in-memory node with fault injection.

mod cluster;
mod dump;
mod fake_nix;
mod foreign;
mod memory_cluster;
mod memory_node;
mod nix;
mod nix_conf;
mod program;
mod push;
mod repeated;
mod tree;
mod unattended;
