//! CLI tests that need no node: formats, files and exit codes. Those that need one are in `testnet`.

mod dump;
mod foreign;
mod hook;
mod nix;
mod nix_conf;
mod program;
mod repeated;
mod tree;
