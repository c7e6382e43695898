//! Writes the records about this member to its log: its certificate, its heartbeat (`Presence`), its departure, and the
//! tokens that it has revoked.

use std::sync::atomic::{AtomicBool, Ordering};

use attic_p2p::copies::PRESENCE_EVERY;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{DepartureRecord, MemberAbilities, MemberPresence, Record, RevokedToken};

use crate::api::token::TokenId;
use crate::auth::token_store::TokenStore;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::membership::members::now;
use crate::sys::interfaces;

/// Publishes this node's membership records, and skips those that the log has already.
///
/// The cluster's event loop, the jobs in `jobs/member/` and the membership commands call it. After a departure, it
/// sends no more heartbeats. The methods block, so async code calls them through `HasLogWriter::blocking`.
pub(crate) struct MemberRecords {
    context: ClusterContext,
    has_left: AtomicBool,
}

impl MemberRecords {
    pub(crate) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            has_left: AtomicBool::new(false),
        }
    }

    /// Publishes this node's certificate if it is missing from the log, and a heartbeat if one is due. Peers then count
    /// the node as a member, even if it had left.
    pub(crate) fn introduce(&self) {
        let Some(certificate) = self.context.members.certificate() else {
            return;
        };
        // Just after a start, peers may have a newer part of this node's log, with which a new record would conflict.
        if self.has_left.load(Ordering::Relaxed) || !self.context.view.is_writable() {
            return;
        }
        let me = self.context.view.me;
        let is_wireless = interfaces::is_wireless();
        let mut records = Vec::new();
        let directory = self.context.view.directory();
        if directory.member(me) != Some(certificate.value()) || directory.left_at(me).is_some() {
            records.push(Record::Member(certificate));
        }
        let config = &self.context.local.config.cluster;
        let is_paused = self.context.local.nix_store.switch.is_paused();
        // A member that is paused or limits its uploads is a last resort as a relay, unless it is configured to be one.
        let is_limited = is_paused || config.upload_rate_max.is_some();
        let of_program = MemberAbilities::CURRENT
            .with(MemberAbilities::RETURNS_PATHS)
            .with(MemberAbilities::GUARDS_TEAM_CACHES);
        let abilities = match self.context.bucket {
            Some(_) => of_program.with(MemberAbilities::SHARES_BUCKET),
            None => of_program.with(MemberAbilities::NO_BUCKET),
        };
        let presence = MemberPresence {
            at: now(),
            is_temporary: self.context.is_ci_job,
            abilities,
            policy: config.copies,
            is_paused,
            is_spared_as_relay: is_limited && config.relay_server != Some(true),
            is_wireless,
        };
        let is_current = directory.presence(me).is_some_and(|last| {
            last.matches_except_time(&presence)
                && last.at.0.abs_diff(presence.at.0) < PRESENCE_EVERY.as_secs()
        });
        // Members ignore all records of a node that has forked its log, that is, signed two conflicting versions of it.
        if !is_current && !directory.has_forked(me) {
            records.push(Record::Presence(presence));
        }
        drop(directory);
        self.context.log.append(records).detach();
    }

    pub(crate) fn announce_departure(&self) -> PendingCommit {
        self.has_left.store(true, Ordering::Relaxed);
        self.context
            .log
            .append(vec![Record::Left(DepartureRecord { at: now() })])
    }

    /// Announces the local token revocations that this node has not announced yet. A `mark` is the id of a token.
    pub(crate) fn announce_revoked_tokens(&self, tokens: &TokenStore) -> PendingCommit {
        let is_announced = |mark: &TokenId, at: u64| {
            let mut revokers = self.context.view.token_revokers(mark).into_iter();
            revokers.any(|(node, since)| node == self.context.view.me && since.0 >= at)
        };
        let unannounced = tokens
            .revocations()
            .into_iter()
            .filter(|(mark, at)| !is_announced(mark, *at))
            .map(|(mark, at)| RevokedToken {
                mark: *mark.as_bytes(),
                at: UnixTime(at),
            });
        let mut commit = PendingCommit::default();
        for tokens in unannounced.collect::<Vec<_>>().chunks(TOKENS_MAX) {
            let record = Record::RevokedTokens(tokens.to_vec());
            commit.add(self.context.log.append(vec![record]));
        }
        commit
    }
}

const TOKENS_MAX: usize = 512;
