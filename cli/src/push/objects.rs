//! The objects of a cache beside its paths: build logs, places of debug information, and realisations of
//! content-addressed derivations.
//!
//! Logs and debug information are sent before the paths, so that a client that sees a path finds its log. If one cannot be
//! sent, the observer gets an event, and the paths are pushed all the same.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePath;
use reqwest::StatusCode;
use tokio::task::{JoinSet, spawn_blocking};

use crate::client::{Client, ClientError};
use crate::nix::LocalPath;
use crate::nix::build_log::{BuildLogError, BuildLogs};
use crate::nix::realisations::Realisation;
use crate::push::debug_info::debug_files;
use crate::push::{Event, Observer};
use crate::words::chain;

/// The objects that belong to some paths.
pub(super) struct Objects {
    sender: Sender,
    sources: Vec<Source>,
}

/// A possible source of objects, inspected at send time.
#[derive(Clone)]
enum Source {
    /// A derivation that was perhaps built here.
    Derivation(BuildLogs, StorePath),
    /// A path that perhaps holds debug information.
    Path(Arc<LocalPath>),
    /// The output path of a content-addressed derivation.
    Realisation(Realisation),
}

impl Objects {
    /// The debug information of `paths`, and their build logs if `logs` is given.
    pub(super) fn of(
        paths: &[Arc<LocalPath>],
        logs: Option<&BuildLogs>,
        client: Client,
        cache: CacheName,
    ) -> Objects {
        let derivers: BTreeSet<_> = paths
            .iter()
            .filter_map(|path| path.info.deriver.clone())
            .collect();
        let of_derivers = logs.into_iter().flat_map(|logs| {
            derivers
                .iter()
                .map(|deriver| Source::Derivation(logs.clone(), deriver.clone()))
        });
        let of_paths = paths.iter().cloned().map(Source::Path);
        Objects {
            sources: of_derivers.chain(of_paths).collect(),
            sender: Sender { client, cache },
        }
    }

    /// The realisations whose outputs are among `outputs`. They are sent after the paths, because a client that finds one
    /// fetches its output next.
    pub(super) fn realising(
        outputs: &BTreeSet<StorePath>,
        known: Vec<Realisation>,
        client: Client,
        cache: CacheName,
    ) -> Objects {
        let known = known.into_iter();
        let wanted = known.filter(|realisation| outputs.contains(&realisation.output));
        Objects {
            sources: wanted.map(Source::Realisation).collect(),
            sender: Sender { client, cache },
        }
    }

    /// Sends the objects, [`SENDING_MAX`] at a time. Stops at the first failure that would also
    /// affect the rest.
    ///
    /// Cancel safe.
    pub(super) async fn send(self, observer: &dyn Observer) {
        let mut sending = JoinSet::new();
        let mut sources = self.sources.into_iter();
        loop {
            while sending.len() < SENDING_MAX
                && let Some(source) = sources.next()
            {
                sending.spawn(self.sender.clone().send(source));
            }
            let Some(sent) = sending.join_next().await else {
                return;
            };
            let Err(unsent) = sent.expect("senders do not panic") else {
                continue;
            };
            let reason = unsent.cause.reason();
            observer.event(&Event::ObjectFailed {
                object: &unsent.object,
                reason: &reason,
            });
            if unsent.cause.is_lasting() {
                return;
            }
        }
    }
}

#[derive(Clone)]
struct Sender {
    client: Client,
    cache: CacheName,
}

impl Sender {
    async fn send(self, source: Source) -> Result<(), Unsent> {
        match source {
            Source::Derivation(logs, derivation) => self.send_log(logs, derivation).await,
            Source::Path(path) => self.send_debug_info(path).await,
            Source::Realisation(realisation) => {
                let put = self.client.put_realisation(&self.cache, &realisation);
                put.await.map_err(|error| Unsent {
                    object: realisation.object,
                    cause: Cause::Client(error),
                })
            }
        }
    }

    async fn send_log(&self, logs: BuildLogs, derivation: StorePath) -> Result<(), Unsent> {
        let object = format!("log/{derivation}");
        let unsent = |cause| Unsent { object, cause };
        let read = spawn_blocking(move || logs.zstd(&derivation).map(|log| (derivation, log)));
        match read.await {
            Ok(Ok((_, None))) => Ok(()),
            Ok(Ok((derivation, Some(log)))) => {
                let put = self.client.put_log(&self.cache, &derivation, log);
                put.await.map_err(|error| unsent(Cause::Client(error)))
            }
            Ok(Err(error)) => Err(unsent(Cause::Log(error))),
            Err(_) => Err(unsent(Cause::Stopping)),
        }
    }

    async fn send_debug_info(&self, path: Arc<LocalPath>) -> Result<(), Unsent> {
        let location = path.location.clone();
        let files = spawn_blocking(move || debug_files(&location)).await;
        for file in files.unwrap_or_default() {
            let (id, nar_hash) = (&file.build_id, &path.info.nar_hash);
            let put = self
                .client
                .put_debug_info(&self.cache, id, nar_hash, &file.member);
            put.await.map_err(|error| Unsent {
                object: format!("debuginfo/{id}.debug"),
                cause: Cause::Client(error),
            })?;
        }
        Ok(())
    }
}

/// One object that did not arrive.
struct Unsent {
    object: String,
    cause: Cause,
}

enum Cause {
    Log(BuildLogError),
    Client(ClientError),
    Stopping,
}

impl Cause {
    fn reason(&self) -> String {
        match self {
            Cause::Log(error) => chain(error),
            Cause::Client(error) => chain(error),
            Cause::Stopping => "the program is stopping".to_owned(),
        }
    }

    /// Whether later objects would fail the same way.
    fn is_lasting(&self) -> bool {
        match self {
            Cause::Log(_) => false,
            Cause::Client(ClientError::Refused { status, .. }) => !matches!(
                *status,
                StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE
            ),
            Cause::Client(_) | Cause::Stopping => true,
        }
    }
}

/// Objects in flight at once; each compressed log is held in memory.
const SENDING_MAX: usize = 4;
