//! Commits: assembles NARs from chunks, verifies the client's claims, and publishes the paths.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::{Assembled, ChunkId, ImportError, NarHash};

use crate::api::failure::Failure;
use crate::api::wire::Possession;
use crate::api::{CommitOutcome, CommitPath, CommitResult};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::publish::Arrival;
use crate::caches::publish_error::PublishError;
use crate::service::Services;
use crate::service::push::{is_unannounceable, must_prove};
use crate::service::sessions::Session;
use crate::service::sessions::commits::Committed;
use crate::service::signing::Publication;
use crate::sys::log::chain;

/// A path that is being published.
pub(crate) struct Sent {
    /// Index in the commit.
    place: usize,
    nar_hash: NarHash,
    nar_size: u64,
}

/// Assembles every path, then publishes the valid ones in one commit. A path that does not fit also
/// fails its referrers, but not earlier paths.
pub(crate) fn assemble_all(
    services: &Arc<Services>,
    session: &Session,
    (caller, cache): (&Caller, &Arc<Cache>),
    paths: Vec<CommitPath>,
    chunk_lists: &[Vec<ChunkId>],
) -> Result<(Vec<CommitResult>, Vec<Sent>, Publication), Failure> {
    let mut results = Vec::with_capacity(paths.len());
    let (mut infos, mut sent) = (Vec::new(), Vec::new());
    let mut refused = BTreeSet::new();
    for (path, chunks) in paths.into_iter().zip(chunk_lists) {
        let mut references = path.info.references.iter();
        let outcome = match references.find(|reference| refused.contains(*reference)) {
            Some(reference) => rejected(format!("it refers to {reference}, which was not taken")),
            None => check_path(services, session, caller, &path, chunks)?,
        };
        if is_rejected(&outcome) {
            refused.insert(path.info.path.clone());
        }
        if let CommitOutcome::Ok { .. } = outcome {
            sent.push(Sent {
                place: results.len(),
                nar_hash: path.info.nar_hash,
                nar_size: path.info.nar_size,
            });
            infos.push(path.info.clone());
        }
        results.push(CommitResult {
            path: *path.info.path.hash(),
            outcome,
        });
    }
    let publication = services.publish(caller, cache, infos, Arrival::Pushed);
    if let Publication::Over(published) = &publication {
        note_committed(session, &results, &sent, published);
    }
    Ok((results, sent, publication))
}

/// Records published paths in the session, in case the commit is retried.
fn note_committed(
    session: &Session,
    results: &[CommitResult],
    sent: &[Sent],
    published: &[Result<(), PublishError>],
) {
    for (sent, published) in sent.iter().zip(published) {
        let result = &results[sent.place];
        if let (
            Ok(()),
            CommitOutcome::Ok {
                file_size,
                new_bytes,
                ..
            },
        ) = (published, &result.outcome)
        {
            let committed = Committed {
                nar_hash: sent.nar_hash,
                file_size: *file_size,
                new_bytes: *new_bytes,
            };
            session.committed(result.path, committed);
        }
    }
}

/// Merges the outcome of publishing into the results.
///
/// **Errors**: store errors, or no signer is available. The commit can then be retried.
pub(crate) fn conclude(
    services: &Services,
    session: &Session,
    cache: &Cache,
    mut results: Vec<CommitResult>,
    (sent, published): (Vec<Sent>, Vec<Result<(), PublishError>>),
) -> Result<Vec<CommitResult>, Failure> {
    note_committed(session, &results, &sent, &published);
    let mut errors = published.iter().filter_map(|it| it.as_ref().err());
    if let Some(error) = errors.find(|error| error.is_passing()) {
        return Err(error.clone().into());
    }
    for (sent, published) in sent.into_iter().zip(published) {
        let result: &mut CommitResult = &mut results[sent.place];
        match (published, &mut result.outcome) {
            (
                Ok(()),
                CommitOutcome::Ok {
                    new_bytes, untold, ..
                },
            ) => {
                *untold = is_unannounceable(services, cache, &result.path);
                services.local.metrics.push.paths.inc();
                services.local.metrics.push.nar_bytes.inc_by(sent.nar_size);
                services.local.metrics.push.new_bytes.inc_by(*new_bytes);
            }
            (Ok(()), _) => {}
            (Err(error), _) => result.outcome = rejected(error.to_string()),
        }
    }
    let refused = results
        .iter()
        .filter(|result| is_rejected(&result.outcome))
        .count();
    services
        .local
        .metrics
        .push
        .paths_refused
        .inc_by(refused as u64);
    Ok(results)
}

/// The outcome for one path, as far as its NAR decides that.
///
/// **Errors**: store errors other than lack of space.
fn check_path(
    services: &Services,
    session: &Session,
    caller: &Caller,
    path: &CommitPath,
    chunks: &[ChunkId],
) -> Result<CommitOutcome, Failure> {
    if let Some(outcome) = repeated(services, session, path)? {
        return Ok(outcome);
    }
    let Some(chunks) = with_listed(session, path, chunks) else {
        let reason = format!("{} chunks of it were not listed", path.listed);
        return Ok(rejected(reason));
    };
    if must_prove(caller) {
        // A commit must not reveal whether a chunk is stored either.
        let numbered = (0..).zip(chunks.iter());
        let unshown = numbered.filter(|(_, id)| !session.has_shown(id));
        let missing: Vec<u32> = unshown.map(|(at, _)| at).collect();
        if !missing.is_empty() {
            return Ok(CommitOutcome::MissingChunks { missing });
        }
    }
    match assemble(services, session, path, &chunks) {
        Err(failure) if failure.is_disk_full() => {
            session.starve();
            Ok(rejected(failure.into_message()))
        }
        outcome => outcome,
    }
}

/// The outcome of an earlier commit of a path in this session, whose answer may have been lost; `None` if its NAR
/// was not committed, or is gone.
fn repeated(
    services: &Services,
    session: &Session,
    path: &CommitPath,
) -> Result<Option<CommitOutcome>, Failure> {
    let nar_hash = &path.info.nar_hash;
    let Some(committed) = session.commits.find(path.info.path.hash(), nar_hash) else {
        return Ok(None);
    };
    let is_here = services.local.store.nar(nar_hash)?.is_some();
    Ok(is_here.then_some(CommitOutcome::Ok {
        file_size: committed.file_size,
        new_bytes: committed.new_bytes,
        untold: false,
    }))
}

/// All chunks of a path: the listed ones, then those of the commit. `None` if too few are listed.
fn with_listed<'a>(
    session: &Session,
    path: &CommitPath,
    chunks: &'a [ChunkId],
) -> Option<Cow<'a, [ChunkId]>> {
    if path.listed == 0 {
        return Some(Cow::Borrowed(chunks));
    }
    let mut all = session.listed(path.info.path.hash(), path.listed as usize)?;
    all.extend_from_slice(chunks);
    Some(Cow::Owned(all))
}

fn is_rejected(outcome: &CommitOutcome) -> bool {
    matches!(outcome, CommitOutcome::Rejected { .. })
}

/// Assembles one path's NAR and verifies its hash and possession proof.
///
/// **Errors**: store errors only; a bad path is reported in the outcome.
fn assemble(
    services: &Services,
    session: &Session,
    path: &CommitPath,
    chunks: &[ChunkId],
) -> Result<CommitOutcome, Failure> {
    let mut possession = Possession::new(&session.challenge);
    let mut owes_proof = false;
    let (mut counted, mut new_bytes) = (BTreeSet::new(), 0);
    let assembled = services
        .local
        .store
        .assemble(
            &session.lease,
            chunks,
            &mut |id, plain| match session.upload_of(id) {
                Some(frame_len) if counted.insert(*id) => new_bytes += u64::from(frame_len),
                Some(_) => {}
                None => {
                    owes_proof = true;
                    possession.update(plain);
                }
            },
        );
    let imported = match assembled {
        Ok(Assembled::Done(imported)) => imported,
        Ok(Assembled::Missing(missing)) => return Ok(CommitOutcome::MissingChunks { missing }),
        Err(ImportError::Store(error)) => return Err(error.into()),
        Err(error) => return Ok(rejected(chain(&error))),
    };
    let proven = path
        .proof
        .as_deref()
        .is_some_and(|proof| possession.matches(proof));
    if owes_proof && !proven {
        return Ok(rejected(
            "possession of chunks that were not uploaded is not proven".to_owned(),
        ));
    }
    if imported.nar_hash != path.info.nar_hash {
        return Ok(rejected("NarHash does not match the chunks".to_owned()));
    }
    Ok(CommitOutcome::Ok {
        file_size: imported.file_size,
        new_bytes,
        // Set after publishing.
        untold: false,
    })
}

fn rejected(message: String) -> CommitOutcome {
    CommitOutcome::Rejected { message }
}
