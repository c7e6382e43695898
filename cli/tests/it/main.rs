//! CLI tests that need no real node: formats, files, exit codes, and the push engine against an
//! in-memory node with fault injection.

mod args;
mod arguments;
mod cluster;
mod depth;
mod dump;
mod foreign;
mod memory_cluster;
mod memory_node;
mod nix;
mod nix_conf;
mod paper_nix;
mod path_info;
mod plan;
mod program;
mod push;
mod repeated;
mod tree;
mod unattended;
