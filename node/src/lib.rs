//! The attic-node service: HTTP, configuration and background work on top of the local store.
//!
//! Words to know:
//!
//! - a **node** is one process with one data directory ([`sys::data_dir`]), started by [`node::Node`] from
//!   a checked [`config::Config`];
//! - a **cache** is a named set of store paths with its own signing key, priority and visibility,
//!   served to Nix under `/<name>/`;
//! - a path is **published** when its narinfo is visible: after its NAR is stored, the claims about it
//!   are checked against the bytes, and the cache has signed them;
//! - a **push session** holds a client's uploads until they are published, and makes the client
//!   prove possession of chunks it did not upload ([`api`]);
//! - an **upstream** is an external binary cache queried for missing paths;
//! - the **admin token**, created at the first start, authorizes every operation.
//!
//! A module imports only from its own layer and those below it. From the top:
//!
//! | layer | |
//! |---|---|
//! | `node` | starts and stops everything |
//! | `http` | parses a request, calls one function, renders the answer |
//! | `service` | the operations: push, join, leave, status |
//! | `durable`, then `jobs` | background work for the bucket, and for the node and its cluster |
//! | `fetch_ahead` | downloads the NARs that Nix is about to ask for |
//! | `resolve`, `provider` | order the sources of a missing path; serve NARs to other members |
//! | `source` | peers, bucket, members' Nix stores, upstreams |
//! | `download` | verifies, serves and keeps what a source sends |
//! | `cluster` | the logs, the members and the lookups |
//! | `local` | the node without a network: its store and its caches |
//! | `auth`, `bucket`, `caches`, `exchange`, `nix_store`, `pasted` | one subject each |
//! | `api`, `config`, `metrics`, then `sys` | what all others share |
//!
//! ```
//! use attic_node_core::config::{Config, Sources};
//! use attic_node_core::node::Node;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let data_dir = dir.path().display().to_string();
//! let flags = vec![("data-dir", data_dir), ("http.listen", "127.0.0.1:0".to_owned())];
//! let node = Node::start(Config::load(&Sources::only(flags))?).await?;
//! println!("serving on {}", node.addresses().join(", "));
//! node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

pub mod api;
mod auth;
mod bucket;
mod builds;
mod caches;
mod cluster;
pub mod config;
mod download;
mod durable;
mod exchange;
mod fetch_ahead;
#[cfg(feature = "testing")]
pub mod fuzz;
mod http;
mod jobs;
mod local;
mod metrics;
pub mod nix_store;
pub mod node;
pub mod offline;
pub mod pasted;
mod provider;
mod resolve;
mod service;
mod source;

pub mod sys;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use bucket::objects;
pub use bucket::s3::S3Error;
pub use caches::CacheError;
pub use cluster::error::ClusterError;
pub use cluster::files::ClusterFileError;
pub use http::tls::TlsError;
