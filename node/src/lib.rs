//! The attic-node service: HTTP, configuration and background work on top of the local store.
//!
//! # Who owns what
//!
//! | type | in | owns |
//! |---|---|---|
//! | [`Node`](node::Node) | `node.rs` | the data directory's lock, the listeners, the workers, and `Services` |
//! | `Services` | `service.rs` | what requests use: `LocalNode`, `JobContext`, `PathResolver`, tokens, push sessions, and the `Cluster`, if any |
//! | `LocalNode` | `local.rs` | what needs no network: configuration, store, caches, this machine's Nix store, metrics |
//! | `JobContext` | `jobs/state.rs` | what the background jobs of every node share, such as the history of collections |
//! | `PathResolver` | `resolve.rs` | the downloads and the upstreams |
//! | `Cluster` | `service/cluster.rs` | what ends when the node leaves: members, lookups, tasks, `LogWritingComponents`, `ClusterContext` |
//! | `LogWritingComponents` | `cluster/start.rs` | the parts that write this node's log or follow the directory: announcer, promises, retention |
//! | `ClusterContext` | `cluster/network/context.rs` | the handles that a cluster's parts share: network, directory, events, `LocalNode` |
//!
//! # A fetch
//!
//! 1. `http/serve.rs` accepts the connection, and `http.rs` routes the request and checks the right to read.
//! 2. `http/narinfo.rs`, then `http/nar.rs`, respond from the store if the path is there.
//! 3. Otherwise `resolve.rs` queries the sources in `source/`: `peers.rs`, `bucket.rs`, `nix_stores.rs`, `upstream.rs`.
//! 4. `download.rs` starts or joins the download. On another member, `provider.rs` sends the bytes.
//! 5. `download/verify.rs` checks them, while `download/reader.rs` passes them to Nix.
//! 6. `download/store_queue.rs` stores the NAR, and `download/publish.rs` publishes its path.
//!
//! # A push
//!
//! 1. `http/push.rs` takes the requests.
//! 2. `service/push/plan.rs` finds the missing paths, and stores their chunks.
//! 3. `service/push/commit.rs` assembles and verifies the NARs.
//! 4. `caches/publish.rs` signs and publishes the paths. Without the key, `service/push/signing.rs` has a member sign.
//! 5. `cluster/paths/announce.rs` announces the paths to the cluster.
//! 6. `jobs/copies.rs` has other members keep copies, and `durable.rs` writes to the bucket.
//!
//! `nix copy` passes `http/upload.rs` and `service/push/upload.rs` instead of the first three.
//!
//! # Words to know
//!
//! - a **node** is one process ([`node::Node`]) with one data directory ([`data_dir`]) and a [`config::Config`];
//! - each **member** of a cluster writes its changes, such as a **promise** to keep a path, to its own **log**. All
//!   members read all logs, and merge them into the **directory**. A cluster may also have an S3 **bucket**;
//! - a **cache** is a named set of store paths with its own key, priority and visibility, served under `/<name>/`;
//! - a path is **published** when its narinfo is visible: after its NAR is stored, the claims about it
//!   are checked against the bytes, and the cache has signed them;
//! - a **push session** protects a client's uploads until they are published, and makes the client
//!   prove possession of chunks it did not upload ([`api`]);
//! - an **upstream** is an external binary cache queried for missing paths;
//! - the **admin token**, created at the first start, authorizes every operation.
//!
//! # Layers
//!
//! A module imports only from its own layer and those below it. From the top:
//!
//! | layer | |
//! |---|---|
//! | `node` | starts and stops everything |
//! | `http` | parses a request, calls one function, renders the response |
//! | `service` | the operations: push, join, leave, status |
//! | `durable`, then `jobs` | background work for the bucket, and for the node and its cluster |
//! | `fetch_ahead` | downloads the NARs that Nix is about to request |
//! | `resolve`, `provider` | order the sources of a missing path; serve NARs to other members |
//! | `source` | peers, bucket, members' Nix stores, upstreams |
//! | `download` | verifies, serves and keeps what a source sends |
//! | `cluster` | the logs, the members and the lookups |
//! | `local` | the node without a network: its store and its caches |
//! | `prerequisites` | checks the addresses and files that the configuration names |
//! | `auth`, `bucket`, `caches`, `exchange`, `nix_store`, `pasted` | tokens; S3; caches; chunk requests to peers; this machine's Nix store; parsing pasted text |
//! | `api`, `config`, `metrics` | plain data |
//! | `data_dir`, `nix_conf`, `push_queue` | the files that the node shares with the command line |
//! | `sys` | tools that know nothing about the node |
//!
//! ```
//! use attic_node_core::config::{Config, ConfigSources};
//! use attic_node_core::node::Node;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let data_dir = dir.path().display().to_string();
//! let flags = vec![("data-dir", data_dir), ("http.listen", "127.0.0.1:0".to_owned())];
//! let node = Node::start(Config::load(&ConfigSources::from_flags(flags))?).await?;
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
pub mod data_dir;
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
pub mod nix_conf;
pub mod nix_store;
pub mod node;
pub mod offline;
pub mod pasted;
pub mod prerequisites;
mod provider;
pub mod push_queue;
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
pub use bucket::s3::BucketSetupError;
pub use caches::CacheError;
pub use cluster::error::ClusterStartError;
pub use cluster::files::ClusterFileError;
