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
//! The modules stand on floors, and import only from their own floor and those below it. From the
//! ground up: `sys`; `api`, `config`, `metrics`; `auth`, `bucket`, `caches`, `nix_store`; `transfer`;
//! `cluster`; `keeper`; `sharing`, `upstream`; `service`; `http`; `node`.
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
mod caches;
mod cluster;
pub mod config;
#[doc(hidden)]
pub mod fuzz;
mod http;
mod keeper;
mod local;
mod metrics;
pub mod nix_store;
pub mod node;
pub mod offline;
mod service;
mod sharing;
pub mod sys;
#[cfg(test)]
mod tests;
mod transfer;
mod upstream;

pub use bucket::objects;
pub use bucket::s3::S3Error;
pub use caches::CacheError;
pub use cluster::MeshError;
pub use cluster::files::ClusterFileError;
pub use http::tls::TlsError;
