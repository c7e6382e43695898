//! The last step of a push: assembles NARs from uploaded chunks, verifies the client's claims, and publishes the paths.
//!
//! The client skips chunks that the node has, but must prove that it has their bytes. Otherwise, knowing a hash would
//! be enough to publish, and then read, a chunk of another cache.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use attic_store::{AssembleResult, ChunkId, ImportError, PathInfo, StorePath, StorePathHash};
use tokio::sync::Semaphore;

use crate::api::failure::Failure;
use crate::api::wire::PossessionHasher;
use crate::api::{CommitOutcome, CommitPath, CommitResult};
use crate::caches::publish::{PathArrival, PublishResult};
use crate::caches::publish_error::PublishError;
use crate::service::push::chunks::{flag_if_full, must_prove};
use crate::service::push::plan::is_unannounceable;
use crate::service::push::quarantine::QuarantineCheck;
use crate::service::push::sessions::Session;
use crate::service::push::sessions::commits::CommittedPath;
use crate::service::push::{Publication, PublicationState, Push, acquire};
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Assembles and publishes the paths of one commit request. `commits` limits how many assemble at a time.
///
/// **Errors**: store errors, or no signer is available. The commit can then be retried.
pub(crate) async fn commit_paths(
    push: Push,
    session: Arc<Session>,
    paths: Vec<CommitPath>,
    chunk_lists: Vec<Vec<ChunkId>>,
    commits: &Semaphore,
) -> Result<Vec<CommitResult>, Failure> {
    // A retried commit waits at this lock for the first attempt, which holds it even if its client has disconnected.
    let lock = match paths.first() {
        Some(first) => Some(session.commits.begin(*first.info.path.hash()).await),
        None => None,
    };
    let permit = acquire(commits).await;
    let push = push.relying_on(skipped_references(&session, &paths));
    let committer = PushCommitter { push, session };
    let assembler = committer.clone();
    let assembled = blocking(move || {
        let _lock = lock;
        let assembled = assembler.assemble_all(paths, &chunk_lists);
        assembler.end_step(assembled)
    });
    let (checked, publication) = assembled.await?;
    let published = committer.push.finish(publication, permit).await;
    committer.end_step(committer.merge_results(checked, published))
}

fn skipped_references(session: &Session, paths: &[CommitPath]) -> Vec<StorePath> {
    let hints = session.hints.lock();
    let references = paths.iter().flat_map(|path| &path.info.references);
    references
        .filter(|reference| hints.skipped.contains(reference.hash()))
        .cloned()
        .collect()
}

#[derive(Clone)]
struct PushCommitter {
    push: Push,
    session: Arc<Session>,
}

struct CheckedUpload {
    path: StorePathHash,
    result: AssemblyResult,
}

/// The hash and sizes of a valid NAR, or the outcome to report for a path that is not published.
type AssemblyResult = Result<CommittedPath, CommitOutcome>;

impl PushCommitter {
    /// Assembles every path, then publishes the valid ones in one commit. A rejected path also fails its referrers,
    /// but not earlier paths. The referrers of a path with missing chunks wait for the client's next commit.
    fn assemble_all(
        &self,
        paths: Vec<CommitPath>,
        chunk_lists: &[Vec<ChunkId>],
    ) -> Result<(Vec<CheckedUpload>, Publication), Failure> {
        let mut checked = Vec::new();
        let mut valid = Vec::new();
        let mut attribution = self.push.attribution();
        let quarantines = QuarantineCheck::new(&self.push.services, &self.push.cache)?;
        let mut refused = BTreeSet::new();
        let mut incomplete = BTreeSet::new();
        for (path, chunks) in paths.into_iter().zip(chunk_lists) {
            let mut result = match path.info.references.intersection(&refused).next() {
                Some(other) => rejected(format!("it refers to {other}, which was not taken")),
                None => self.check_path(&path, chunks)?,
            };
            if result.is_ok() && self.is_quarantined_since_plan(&quarantines, &path.info)? {
                result = rejected("it was quarantined during this push".to_owned());
            }
            // An empty list makes the client commit the path again, once it has completed the reference.
            if result.is_ok() && !path.info.references.is_disjoint(&incomplete) {
                let missing = Vec::new();
                result = Err(CommitOutcome::MissingChunks { missing });
            }
            if let Err(CommitOutcome::Rejected { .. }) = result {
                refused.insert(path.info.path.clone());
                self.push.count_refused();
            }
            if let Err(CommitOutcome::MissingChunks { .. }) = result {
                incomplete.insert(path.info.path.clone());
            }
            if result.is_ok() {
                valid.push(path.info.clone());
                let hash = *path.info.path.hash();
                let build_time = path.build_seconds.map(|seconds| (hash, seconds));
                attribution.build_seconds.extend(build_time);
                // The plan's `references` are paths that the client only fetched, so it is not their pusher.
                let hints = self.session.hints.lock();
                attribution.references.extend(hints.references.get(&hash));
            }
            checked.push(CheckedUpload {
                path: *path.info.path.hash(),
                result,
            });
        }
        let publication = self
            .push
            .publish_as(valid, PathArrival::Pushed, &attribution);
        if let PublicationState::Done(published) = &publication.state {
            self.record_committed(&checked, published);
        }
        Ok((checked, publication))
    }

    /// Whether the path has a newer quarantine than the one, if any, that the plan reported to the client. A push
    /// brings a quarantined path back only if the client knew of that quarantine.
    fn is_quarantined_since_plan(
        &self,
        check: &QuarantineCheck<'_>,
        info: &PathInfo,
    ) -> Result<bool, Failure> {
        let hash = info.path.hash();
        let at = check.quarantined_at(*hash, &info.nar_hash)?;
        Ok(at.as_ref() > self.session.hints.lock().quarantines.get(hash))
    }

    /// Records published paths in the session, in case the commit is retried.
    fn record_committed(&self, checked: &[CheckedUpload], published: &[PublishResult]) {
        let valid = checked.iter().filter(|checked| checked.result.is_ok());
        for (checked, published) in valid.zip(published) {
            if let (Ok(committed), Ok(())) = (&checked.result, published) {
                self.session.committed(checked.path, *committed);
            }
        }
    }

    /// Merges the outcome of publishing the valid paths into the results.
    fn merge_results(
        &self,
        mut checked: Vec<CheckedUpload>,
        published: Vec<PublishResult>,
    ) -> Result<Vec<CommitResult>, Failure> {
        self.record_committed(&checked, &published);
        let valid = checked.iter_mut().filter(|checked| checked.result.is_ok());
        for (checked, published) in valid.zip(published) {
            match published {
                Ok(()) => {}
                Err(error) if error.is_transient() => return Err(error.into()),
                Err(error) => {
                    checked.result = Err(CommitOutcome::Rejected {
                        message: error.to_string(),
                        needs_new_plan: matches!(error, PublishError::ReferenceDropped(_)),
                    })
                }
            }
        }
        Ok(checked.into_iter().map(|path| self.report(path)).collect())
    }

    /// Returns a path's result. `untold` means that the cluster cannot be told of it.
    fn report(&self, checked: CheckedUpload) -> CommitResult {
        let Push {
            services, cache, ..
        } = &self.push;
        let path = checked.path;
        let outcome = match checked.result {
            Ok(nar) => {
                services.local.metrics.push.new_bytes.inc_by(nar.new_bytes);
                CommitOutcome::Ok {
                    file_size: nar.file_size,
                    new_bytes: nar.new_bytes,
                    untold: is_unannounceable(services, cache, &path),
                }
            }
            Err(outcome) => outcome,
        };
        CommitResult { path, outcome }
    }

    /// Restarts the session's idle time. On a full disk, the session is flagged so that its chunks can be reclaimed.
    fn end_step<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        self.session.touch(Instant::now());
        outcome.map_err(|failure| flag_if_full(&self.push.services, &self.session, failure))
    }

    /// Assembles the NAR from `path.listed` chunk ids sent earlier, then `chunks`. A full disk fails only this path.
    fn check_path(&self, path: &CommitPath, chunks: &[ChunkId]) -> Result<AssemblyResult, Failure> {
        let session = &self.session;
        let hash = path.info.path.hash();
        let nar = &path.info.nar_hash;
        // The response to an earlier commit of this path may have been lost.
        if let Some(committed) = session.commits.find(hash, nar)
            && self.push.services.local.store.nar(nar)?.is_some()
        {
            return Ok(Ok(committed));
        }
        let listed = path.listed as usize;
        let mut all = session.listed_chunks(hash, listed).unwrap_or_default();
        if all.len() < listed {
            return Ok(rejected(format!("{listed} chunks of it were not listed")));
        }
        all.extend_from_slice(chunks);
        if must_prove(&self.push.caller) {
            // `path.proof` is checked too late to hide which chunks are stored. So each chunk counts as missing unless
            // the client has uploaded it, or proven it on its own when it asked which chunks to send.
            let unproven = (0..).zip(&all).filter(|(_, id)| !session.has_proven(id));
            let missing: Vec<u32> = unproven.map(|(at, _)| at).collect();
            if !missing.is_empty() {
                return Ok(Err(CommitOutcome::MissingChunks { missing }));
            }
        }
        match self.assemble(path, &all) {
            Err(failure) if failure.is_disk_full() => {
                session.mark_out_of_space();
                Ok(rejected(failure.into_message()))
            }
            result => result,
        }
    }

    /// Assembles a path's NAR, and verifies its hash and `path.proof`: one keyed hash over all chunks not uploaded.
    fn assemble(&self, path: &CommitPath, chunks: &[ChunkId]) -> Result<AssemblyResult, Failure> {
        let session = &self.session;
        let store = &self.push.services.local.store;
        let mut possession = PossessionHasher::new(&session.challenge);
        let mut counted = BTreeSet::new();
        let mut new_bytes = 0;
        let mut needs_proof = false;
        // A chunk that this session uploaded counts once as new bytes. Any other chunk must be covered by the proof.
        let mut on_chunk = |id: &ChunkId, plain: &[u8]| match session.uploaded_len(id) {
            Some(frame_len) if counted.insert(*id) => new_bytes += u64::from(frame_len),
            Some(_) => {}
            None => {
                needs_proof = true;
                possession.update(plain);
            }
        };
        let assembled = store.assemble(&session.lease, chunks, &mut on_chunk);
        let proof = path.proof.as_deref();
        let is_proven = proof.is_some_and(|proof| possession.matches(proof));
        Ok(match assembled {
            Err(ImportError::Store(error)) => return Err(error.into()),
            Err(error) => rejected(chain(&error)),
            Ok(AssembleResult::Missing(missing)) => Err(CommitOutcome::MissingChunks { missing }),
            Ok(AssembleResult::Done(_)) if needs_proof && !is_proven => {
                rejected("possession of chunks that were not uploaded is not proven".to_owned())
            }
            Ok(AssembleResult::Done(nar)) if nar.nar_hash != path.info.nar_hash => {
                rejected("NarHash does not match the chunks".to_owned())
            }
            Ok(AssembleResult::Done(nar)) => Ok(CommittedPath {
                nar_hash: nar.nar_hash,
                file_size: nar.file_size,
                new_bytes,
            }),
        })
    }
}

fn rejected(message: String) -> AssemblyResult {
    Err(CommitOutcome::Rejected {
        message,
        needs_new_plan: false,
    })
}
