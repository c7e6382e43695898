//! The attic-node service: HTTP, configuration and background work on top of the local store.
//!
//! # Who owns what
//!
//! | type | in | owns |
//! |---|---|---|
//! | [`Node`](node::Node) | `node.rs` | the data directory's lock, the listeners, the workers, and `Services` |
//! | `Services` | `service.rs` | what requests use: `LocalNode`, `JobContext`, `PathResolver`, tokens, push sessions, and the `Cluster`, if any |
//! | `LocalNode` | `local_node.rs` | what needs no network: configuration, store, caches, this machine's Nix store, metrics |
//! | `JobContext` | `jobs/context.rs` | what the background jobs of every node share, such as the history of collections |
//! | `PathResolver` | `fetch/resolve.rs` | the downloads and the upstreams |
//! | `Cluster` | `service/cluster.rs` | what ends when the node leaves: the `Member`, and its sources, providers and jobs |
//! | `Member` | `cluster/member.rs` | the context, and the components of the `cluster` layer, such as announcer, promises and finder |
//! | `ClusterContext` | `cluster/context.rs` | what exists before the first component: network, directory, log, membership, bucket, `LocalNode` |
//!
//! A component of a cluster holds the context and the components that it calls, in private fields. Above the `cluster`
//! layer, it may hold the `Member` instead. It reaches the directory as `context.view`, and the local node
//! as `context.local`.
//!
//! `CacheContents` (`caches/contents.rs`) says what a cache contains. It merges the store and the directory to find,
//! list and search paths, and tells when one was last used and whether it was removed.
//!
//! # A fetch
//!
//! 1. `http/serve.rs` accepts the connection, and `http.rs` routes the request and checks the right to read.
//! 2. `http/narinfo.rs`, then `http/nar.rs`, respond from the store if the path is there.
//! 3. Otherwise `fetch/resolve.rs` queries the sources in `fetch/source/`: `peers.rs`, `bucket.rs`, `nix_stores.rs`
//!    and `upstream.rs`.
//! 4. `fetch/download.rs` starts or joins the download. On another member, `serve_peers.rs` sends the bytes.
//! 5. `fetch/download/verify.rs` checks them, while `fetch/download/reader.rs` passes them to Nix.
//! 6. `fetch/download/store_queue.rs` stores the NAR, and `fetch/download/publish.rs` publishes its path.
//!
//! # A push
//!
//! 1. `http/push.rs` takes the requests.
//! 2. `service/push/plan.rs` finds the missing paths, and `service/push/chunks.rs` stores their chunks.
//! 3. `service/push/commit.rs` assembles and verifies the NARs.
//! 4. `service/push.rs` has `caches/publish.rs` sign and publish the paths. Without the key, `service/push/signing.rs`
//!    has a member sign.
//! 5. `cluster/paths/announce.rs` announces the paths to the cluster.
//! 6. `service/reactor.rs` sees the new records in the directory, and queues their paths for the jobs.
//! 7. `jobs/copies.rs` has other members keep copies, and `jobs/bucket.rs` writes to the bucket.
//!
//! `nix copy` passes `http/upload.rs` and `service/push/upload.rs` instead of the first three, and attic's client
//! passes `attic.rs` in the same folders.
//!
//! # Words to know
//!
//! The front pages of [`attic_store`] and [`attic_p2p`] explain the words of storage (chunk, pack, row) and of the
//! cluster (member, log, directory, keeper). This crate adds its own.
//!
//! About caches and paths:
//!
//! - A **node** is one process ([`node::Node`]) with one data directory ([`config::data_dir`]) and a
//!   [`config::Config`].
//! - A **cache** is a named set of store paths with its own key, priority and visibility, served under `/<name>/`. It
//!   is **shared** if the node's cluster has it, and **local** otherwise. Each member **adopts** a shared cache by
//!   creating its own side of it. A **grant** is a record with one of the cache's keys, sealed to one recipient.
//! - A path is **published** when its narinfo is visible: after its NAR is stored, the claims about it are checked
//!   against the bytes, and the cache has signed them. In a shared cache, it is listed in a file, the **outbox**, until
//!   it is announced.
//! - A push **session** protects a client's uploads until they are published, and makes the client prove possession of
//!   chunks it did not upload ([`api`]).
//! - An automatic push sends the builds in the push queue ([`auto_push`]), optionally only the **packages**, which are
//!   built from source code. A path is **held back** in the queue while it is, or needs, a private or quarantined path.
//!
//! About the sources of a missing path:
//!
//! - An **upstream** is an external binary cache, such as cache.nixos.org.
//! - The **bucket** is the cluster's optional S3 storage.
//! - A member may **offer** paths straight from its machine's Nix store, without a push ([`nix_store`]).
//! - A source's **tier** is its network distance. Nearer sources are preferred.
//!
//! About clients:
//!
//! - The **admin token**, created at the first start, authorizes every operation.
//! - Any other **token** carries rights on some caches. It names its user, the **subject**, and is signed by its
//!   **issuer**, which is a node or a configured key. The issuer of a ticket is the administrator that made it.
//! - A **tenant** is somebody outside the team whose token may create caches, but only of some names. These caches
//!   affect only the machines that use them.
//!
//! # Layers
//!
//! A module imports only from its own layer and those below it. From the top:
//!
//! | layer | |
//! |---|---|
//! | `node`, `fuzz`, `testing` | start and stop a node; entry points for fuzzers and tests |
//! | `http` | parses a request, calls one function, renders the response; the web page |
//! | `service` | the operations: push, join, leave, status |
//! | `jobs` | background work: copies, expiry, writing to the bucket and collecting it |
//! | `serve_peers`, `build_once` | send NARs to other members; advise Nix's build hook |
//! | `fetch` | gets a missing path from members, the bucket or an upstream |
//! | `cluster` | the members, their logs, and the requests and streams to them |
//! | `local_node` | the node without a network: its store, and the parts below |
//! | `nix_store` | reads this machine's Nix store, and chooses the paths to offer |
//! | `auto_push` | what an automatic push sends, and its queue |
//! | `auth`, `caches` | tokens; the caches' settings, keys and contents, and publishing |
//! | `directory` | the members' logs on disk, queries on them, and signals of their changes |
//! | `bucket` | the index of the S3 bucket, and reads from it |
//! | `config`, `metrics` | the configuration, the data directory and Nix's settings; the Prometheus series |
//! | `api` | the JSON types that server and clients share |
//! | `sys` | tools that know nothing about the node |
//!
//! This example works with every later version. All other items of the crate are internal, and may change.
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
pub mod auto_push;
mod bucket;
mod build_once;
mod caches;
mod cluster;
pub mod config;
mod directory;
mod fetch;
#[cfg(feature = "testing")]
pub mod fuzz;
mod http;
mod jobs;
mod local_node;
mod metrics;
pub mod nix_store;
pub mod node;
mod serve_peers;
mod service;
pub mod sys;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use bucket::objects;
pub use bucket::s3::BucketSetupError;
pub use caches::CacheError;
pub use caches::content_path::is_content_addressed;
pub use cluster::error::ClusterStartError;
pub use cluster::files::ClusterFileError;
pub use service::prerequisites;
