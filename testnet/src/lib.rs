//! Everything that tests and benchmarks need around a real `attic-node` process.
//!
//! The end-to-end tests of this crate start the program a user would start, fill it and read it
//! with Debian's Nix, and break what stands between and beneath: connections, disks, processes.
//! Words to know:
//!
//! - a [`TestNode`](node::TestNode) is a running `attic-node up` with a data directory of its own,
//!   which can be killed, restarted and queried;
//! - a [`ProcessCluster`](cluster::ProcessCluster) is several of them, each on a host of its own, on a
//!   network that can be cut;
//! - a [`NixClient`](nix::NixClient) is Debian's Nix with a configuration, a cache of narinfos and,
//!   unless it is the machine's own, a store of its own;
//! - a [`FaultProxy`](proxy::FaultProxy) sits in front of a node, counts traffic and injects
//!   faults;
//! - a [`GarageServer`](garage::GarageServer) is a real S3 server, and a [`MotoServer`](moto::MotoServer)
//!   another. These and other [`tools`] may be missing on a machine;
//! - a [`SyntheticUpload`](upload::SyntheticUpload) is a store path made of bytes, for requests that no
//!   Nix would send;
//! - an [`AtticClient`](attic::AtticClient) is a user of attic's client, whose tokens a
//!   [`TokenSigningKey`](jwt::TokenSigningKey) signs;
//! - a [`SecretScanner`](secrets::SecretScanner) finds values that must not be in a node's files or memory;
//! - a [`CorpusClosure`](corpus::CorpusClosure) is a set of real store paths, made from Debian packages.
//!
//! ```no_run
//! use testnet::{nix::NixClient, node::TestNode};
//!
//! let node = TestNode::start();
//! let path = NixClient::host().add_file("hello", b"hello");
//! node.push(&[&path]).succeeds();
//!
//! let nix = NixClient::fresh(&node, "main");
//! nix.realise(&[&path]).succeeds();
//! assert_eq!(nix.read(&path), b"hello");
//! ```
//!
//! Nothing here relies on sleeps, fixed ports or test order. All randomness comes from a printed
//! [`TestRng`](seed::TestRng). Simulated clusters are in `testnet_sim`.

pub use attic_store::seed;

pub mod adversary;
pub mod attic;
#[cfg(feature = "bench")]
pub mod bench;
pub mod browser;
pub mod certificate;
pub mod cli;
pub mod cluster;
pub mod corpus;
pub mod disturbances;
pub mod garage;
pub mod http;
pub mod jwt;
pub mod link;
pub mod machine;
pub mod moto;
pub mod mount;
pub mod nar;
pub mod native;
pub mod netns;
pub mod nginx;
pub mod nix;
pub mod node;
pub mod odd_paths;
pub mod packages;
pub mod program;
pub mod proxy;
pub mod s3;
pub mod secrets;
pub mod served;
pub mod sharing;
pub mod span_collector;
pub mod static_cache;
pub mod sys;
pub mod tinyproxy;
pub mod tools;
pub mod upload;
