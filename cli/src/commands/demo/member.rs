//! Starts one of the nodes of `attic-node demo` as a child process, and queries it. All futures may be dropped.

use std::num::NonZeroUsize;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use attic_node_core::api::inspect::PathLifetime;
use attic_node_core::api::{CopyShortageCause, GcRequest, InviteRequest, RemoveRequest, Role};
use attic_node_core::config::data_dir::DataDir;
use attic_store::{CacheName, StorePath};

use super::process::{ChildGuard, own_program, poll_until};
use crate::client::{Client, serving_address};
use crate::context::{endpoint_at, read_token};
use crate::exit::{CliError, Result, fail_with};
use crate::nix::Closure;
use crate::push::{PlanOptions, PlannedPush, PushEvent, PushObserver, UploadOptions};

/// A node process of the demo, with a client for it. Dropping it kills the node.
pub(super) struct DemoMember {
    pub(super) client: Client,
    pub(super) cache: CacheName,
    _process: ChildGuard,
}

/// The uncompressed sizes of the paths that were missing on a node, and of the chunks that had to be sent.
pub(super) struct PushSizes {
    pub(super) nar_bytes: u64,
    pub(super) sent_bytes: u64,
}

impl DemoMember {
    pub(super) async fn start(dir: &Path, name: &str) -> Result<Self> {
        let program = own_program().map_err(CliError::file("find", "attic-node"))?;
        let mut command = Command::new(&program);
        command.args(["demo", "--node", name]).current_dir(dir);
        command.env_clear().stdin(Stdio::piped());
        let mut process =
            ChildGuard::spawn(&mut command).map_err(CliError::file("run", program))?;

        let data = DataDir::new(dir.join(name));
        let serving = poll_until("a node to start", async || {
            Ok(serving_address(&data).is_ok())
        });
        tokio::select! {
            served = serving => served?,
            // The node has printed why it exited.
            _ = process.wait() => return Err(CliError::Incomplete(format!("{name} did not start"))),
        }
        let endpoint = endpoint_at(serving_address(&data)?)?;
        Ok(Self {
            client: Client::new(endpoint, read_token(&data.admin_token())?)?,
            cache: "main".parse().expect("it is a valid name"),
            _process: process,
        })
    }

    /// Returns a ticket with which one node can join.
    pub(super) async fn invite(&self) -> Result<String> {
        let request = InviteRequest {
            person: None,
            role: Role::Member,
            read: vec![self.cache.to_string()],
            write: vec![self.cache.to_string()],
            no_key: false,
            expires_seconds: 3600,
            uses: Some(1),
        };
        Ok(self.client.invite(&request).await?.ticket)
    }

    pub(super) async fn push(&self, closure: &Closure) -> Result<PushSizes> {
        let options = PlanOptions::default();
        let plan = PlannedPush::make(&self.client, &self.cache, closure.clone(), options).await?;
        let nar_bytes = plan.to_send().map(|path| path.info.nar_size).sum();
        let sent = Arc::new(SentBytesCounter::default());
        let options = UploadOptions::new(NonZeroUsize::MIN);
        let failed = plan.push(&options, sent.clone()).await?;
        let errors = failed
            .iter()
            .map(|(path, why)| format!("push {path}: {why}"));
        fail_with(errors)?;
        Ok(PushSizes {
            nar_bytes,
            sent_bytes: sent.0.load(Ordering::Relaxed),
        })
    }

    pub(super) async fn has_peers(&self, connected: u64) -> Result<bool> {
        let cluster = self.client.status().await?.cluster;
        Ok(cluster.is_some_and(|cluster| cluster.connected == connected))
    }

    /// Why pushed paths have not been copied to a second member, if anything prevents that.
    pub(super) async fn missing_copies_reason(&self) -> Result<Option<CopyShortageCause>> {
        let cluster = self.client.status().await?.cluster;
        Ok(cluster.and_then(|cluster| cluster.copies_lack_because))
    }

    pub(super) async fn stored_paths(&self) -> Result<u64> {
        Ok(self.client.paths(&self.cache, "").await?.paths.len() as u64)
    }

    /// Counts the paths that the node knows of, including those that only other members store. It queries no peer.
    pub(super) async fn known_paths(&self) -> Result<u64> {
        let page = self.client.paths(&self.cache, "elsewhere=list").await?;
        Ok(page.paths.len() as u64)
    }

    /// `None` if the cache does not have the path.
    pub(super) async fn lifetime(&self, path: &StorePath) -> Result<Option<PathLifetime>> {
        let details = self.client.path_details(&self.cache, path.hash()).await?;
        Ok(details.map(|details| details.lifetime))
    }

    /// Does what `rm --closure` does. Returns the removed paths.
    pub(super) async fn remove_closure(&self, path: &StorePath) -> Result<Vec<StorePath>> {
        let request = RemoveRequest {
            paths: vec![*path.hash()],
            closure: true,
            dry_run: false,
            force: false,
            quarantine: false,
            by_pusher: false,
        };
        Ok(self.client.remove(&self.cache, &request).await?.removed)
    }

    /// Collects garbage until no chunk is left, since a transfer may still use some. Returns the freed bytes.
    pub(super) async fn collect_all(&self) -> Result<u64> {
        let request = GcRequest {
            full: true,
            ..GcRequest::default()
        };
        let mut freed_bytes = 0;
        poll_until("the space to be freed", async || {
            freed_bytes += self.client.gc(&request).await?.freed_bytes;
            Ok(self.client.status().await?.store.chunks == 0)
        })
        .await?;
        Ok(freed_bytes)
    }

    /// Whether the node could serve each path, from its own disk or from a member. Downloads none.
    pub(super) async fn has_sources_for(&self, closure: &Closure) -> Result<bool> {
        for path in &closure.paths {
            let hash = path.info.path.hash();
            let diagnosis = self.client.diagnosis(&self.cache, hash).await?;
            if diagnosis.served.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[derive(Default)]
struct SentBytesCounter(AtomicU64);

impl PushObserver for SentBytesCounter {
    fn event(&self, event: &PushEvent<'_>) {
        if let PushEvent::Pushed(_, sent, _) = event {
            self.0.fetch_add(*sent, Ordering::Relaxed);
        }
    }
}
