//! Uploads a cache's objects other than paths: build logs, the index of debug information, and realisations of
//! content-addressed derivations.
//!
//! Logs and debug information are sent before the paths, so that a client that sees a path finds its log. If one cannot
//! be sent, the observer gets an event, and the paths are still pushed.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePath;
use serde_json::json;
use tokio::task::{JoinSet, spawn_blocking};

use crate::client::{Client, ClientError};
use crate::format::chain;
use crate::nix::LocalPath;
use crate::nix::build_log::{BuildLogError, BuildLogs};
use crate::nix::realisations::Realisation;
use crate::push::debug_info::debug_files;
use crate::push::event::{PushEvent, PushObserver};

/// Something from which objects may be uploaded. Whether it has any is found out only when it is sent.
pub(super) enum NonPathObjectSource {
    /// A derivation that was perhaps built here.
    Derivation(BuildLogs, StorePath),
    /// A path that may contain debug information.
    Path(Arc<LocalPath>),
    Realisation(Realisation),
}

/// Sends [`SENDING_MAX`] objects at a time, until a failure would also affect the rest. Cancel safe.
pub(super) async fn send(
    sources: Vec<NonPathObjectSource>,
    client: &Client,
    cache: &CacheName,
    observer: &dyn PushObserver,
) {
    let mut sending = JoinSet::new();
    let mut sources = sources.into_iter();
    loop {
        while sending.len() < SENDING_MAX
            && let Some(source) = sources.next()
        {
            sending.spawn(source.send(client.clone(), cache.clone()));
        }
        let Some(sent) = sending.join_next().await else {
            return;
        };
        if let Err((object, cause)) = sent.expect("senders do not panic") {
            observer.event(&PushEvent::ObjectFailed(&object, &chain(&cause)));
            if cause.is_persistent() {
                return;
            }
        }
    }
}

impl NonPathObjectSource {
    /// The debug information of `paths`, and their build logs if `logs` is given.
    pub(super) fn for_paths(paths: &[Arc<LocalPath>], logs: Option<&BuildLogs>) -> Vec<Self> {
        let infos = paths.iter().map(|path| &path.info);
        let derivers: BTreeSet<_> = infos.flat_map(|info| info.deriver.clone()).collect();
        let log = |deriver| Some(Self::Derivation(logs?.clone(), deriver));
        let paths = paths.iter().cloned().map(Self::Path);
        derivers.into_iter().filter_map(log).chain(paths).collect()
    }

    /// Uploads the objects of this source. An error names the object that did not arrive.
    async fn send(
        self,
        client: Client,
        cache: CacheName,
    ) -> Result<(), (String, NonPathUploadError)> {
        match self {
            Self::Derivation(logs, derivation) => {
                let object = format!("log/{derivation}");
                let put = async {
                    let read = spawn_blocking(move || logs.read_as_zstd(&derivation)).await;
                    match read.map_err(|_| NonPathUploadError::Stopping)?? {
                        Some(log) => Ok(client.put_log(&cache, &object, log).await?),
                        None => Ok(()),
                    }
                };
                put.await.map_err(|cause| (object, cause))
            }
            Self::Path(path) => {
                // The node names NARs by hash, so the URL is known before the path is pushed.
                let archive = format!("../nar/{}.nar.zst", path.info.nar_hash.nix32());
                let files = spawn_blocking(move || debug_files(&path.location)).await;
                for file in files.unwrap_or_default() {
                    let object = format!("debuginfo/{}.debug", file.build_id);
                    let index = json!({ "archive": archive, "member": file.member });
                    let put = client.put_json(&cache, &object, &index).await;
                    put.map_err(|error| (object, error.into()))?;
                }
                Ok(())
            }
            Self::Realisation(Realisation { object, text, .. }) => {
                let put = client.put_json(&cache, &object, &text).await;
                put.map_err(|error| (object, error.into()))
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum NonPathUploadError {
    #[error(transparent)]
    Log(#[from] BuildLogError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("the program is stopping")]
    Stopping,
}

impl NonPathUploadError {
    /// Whether later objects would fail the same way. The statuses 400 and 413 concern only this object's contents.
    fn is_persistent(&self) -> bool {
        match self {
            Self::Log(_) => false,
            Self::Client(error) => !matches!(error.status(), Some(400 | 413)),
            Self::Stopping => true,
        }
    }
}

/// Objects in flight at once; each compressed log is in memory.
const SENDING_MAX: usize = 4;
