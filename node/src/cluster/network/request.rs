//! Defines one type for each request that a member can send to another, with its response type and its send policy.
//!
//! [`call`](super::call) sends them. A peer takes a limited number at a time, so each request needs one of its slots.
//!
//! # Adding a request
//!
//! `ReadClock` is a small example. Files are below `node/src/`.
//!
//! 1. Append a variant each to [`PeerQuery`] and [`PeerReply`], document them, and add their bytes to a `golden_` test
//!    in their file. The first byte is the variant's position, so never reorder, change or remove a variant. Limit the
//!    length of a list in `decode`.
//! 2. Declare the request here with `request!`, and choose its [`SendPolicy`]. `CONNECTED_ONLY` reaches only connected
//!    members, and `DIALING` dials first.
//! 3. Reply to it in `service/peer_requests.rs`: in `respond_blocking`, or in `respond` if you need to await or need
//!    `Services`. The sender is a member. If the reply concerns a cache, check `may_read`. A reply with bytes of a NAR
//!    goes through `UploadRateLimiter::admit`. If the reply needs keys or rights that may have just arrived, add the
//!    query to `must_wait_for_changes` in `cluster/replica/driver.rs`.
//! 4. Add the query to `queries` in `tests/secrecy.rs`, which checks that its reply reveals nothing private. If the
//!    reply changes by itself, as the time does, add it to `QUERIES_THAT_DIFFER`.
//! 5. Send it with `call`, or to several members with `call_each`. Write no dial and no retry.
//!    `ClusterContext::connected` lists the connected members. Name a path only to those that
//!    `ClusterContext::audience` returns.
//! 6. A member of an earlier release drops the request. Treat that like any failed call, and write no fallback for it.
//!    If the sender must know beforehand, add a bit to `MemberAbilities`. If operators must upgrade for the feature to
//!    work, say so in the changelog.

use attic_p2p::builds::claims::ClaimReport;
use attic_p2p::copies::KeepReply;
use attic_p2p::ids::CacheId;
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::record::PathRecord;
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_store::{PackId, StorePathHash};
use bytes::Bytes;

use crate::api::health::HealthReport;
use crate::cluster::exchange::speed_test_queue::SpeedTestPosition;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::{
    BucketServeRequest, KeepAttachmentsRequest, KeepPathsRequest, NarPartReply, NarPullRequest,
    PeerAddresses, PeerQuery, PeerReply, PrivateMatches, PushedByQuery, SecretText, SignReply,
    SignRequest,
};

/// A typed request, which converts itself to a [`PeerQuery`] and extracts its response from a [`PeerReply`].
pub(crate) trait PeerRequest {
    type Response;

    fn send_policy(&self) -> SendPolicy;

    fn into_query(self) -> PeerQuery;

    /// Returns `None` if `reply` belongs to another kind of request.
    fn response(reply: PeerReply) -> Option<Self::Response>;
}

/// How a request is sent: whether the member is dialed, how the request waits for a slot, and when it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SendPolicy {
    /// Whether the member is dialed first. This matters only in a large cluster, since a small one is fully connected.
    pub(super) dials: bool,
    pub(super) slot: SlotWaitPolicy,
    pub(super) retry: RetryRule,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryRule {
    Never,
    /// Retries if a busy member has dropped the request.
    IfDropped,
    /// Retries twice after any failure, because giving up would waste a lot of work.
    Twice,
}

impl SendPolicy {
    /// This policy is for a command or a job that needs this particular member. It waits for any slot.
    const DIALING: SendPolicy = SendPolicy {
        dials: true,
        slot: SlotWaitPolicy::Any,
        retry: RetryRule::Never,
    };
    /// This policy is for a caller that has a deadline, or that queries only connected members.
    const CONNECTED_ONLY: SendPolicy = SendPolicy {
        dials: false,
        ..SendPolicy::DIALING
    };
    /// This policy is for a path that probably does not exist. Nix requests many, so they fail if no slot is free.
    const LIKELY_MISS: SendPolicy = SendPolicy {
        slot: SlotWaitPolicy::IfFree,
        ..SendPolicy::CONNECTED_ONLY
    };
    /// This policy is for a path that a member probably has, where a failure would make Nix build it.
    const LIKELY_HIT: SendPolicy = SendPolicy {
        retry: RetryRule::IfDropped,
        ..SendPolicy::CONNECTED_ONLY
    };
    /// This policy is for a part of a NAR from a member's Nix store. Transfers may use only some of the slots.
    const PIECE: SendPolicy = SendPolicy {
        slot: SlotWaitPolicy::Transfer,
        ..SendPolicy::LIKELY_HIT
    };
    /// This policy is for a long poll, which the member keeps open until it has more chunks of a NAR.
    const PULL: SendPolicy = SendPolicy {
        slot: SlotWaitPolicy::Poll,
        retry: RetryRule::Twice,
        ..SendPolicy::CONNECTED_ONLY
    };
    const SIGNING: SendPolicy = SendPolicy {
        retry: RetryRule::Twice,
        ..SendPolicy::DIALING
    };
}

/// Implements [`PeerRequest`] for `Request => Response, POLICY`. `send` builds the query; `receive` matches a reply.
macro_rules! request {
    (
        $request:ty => $response:ty, $policy:ident;
        send $fields:pat => $query:expr;
        $(receive $reply:pat => $value:expr;)+
    ) => {
        impl PeerRequest for $request {
            type Response = $response;

            fn send_policy(&self) -> SendPolicy {
                SendPolicy::$policy
            }

            fn into_query(self) -> PeerQuery {
                let $fields = self;
                $query
            }

            fn response(reply: PeerReply) -> Option<$response> {
                match reply {
                    $($reply => Some($value),)+
                    _ => None,
                }
            }
        }
    };
}

#[derive(Clone)]
pub(crate) struct SyncLogs(pub(crate) Bytes);
request! {
    SyncLogs => Bytes, CONNECTED_ONLY;
    send SyncLogs(message) => PeerQuery::Sync(message);
    receive PeerReply::Sync(message) => message;
}

pub(crate) struct ListPeers;
request! {
    ListPeers => Vec<PeerAddresses>, CONNECTED_ONLY;
    send ListPeers => PeerQuery::Peers;
    receive PeerReply::Peers(peers) => peers;
}

/// Requests a member's health. The response is `None` if it is malformed.
pub(crate) struct ReadHealth;
request! {
    ReadHealth => Option<HealthReport>, CONNECTED_ONLY;
    send ReadHealth => PeerQuery::Health;
    receive PeerReply::Health(json) => serde_json::from_str(&json).ok();
}

/// Requests a member's time, in Unix seconds.
#[derive(Clone)]
pub(crate) struct ReadClock;
request! {
    ReadClock => u64, CONNECTED_ONLY;
    send ReadClock => PeerQuery::Clock;
    receive PeerReply::Clock(time) => time;
}

/// Carries the sender's signed certificate. The response is the renewed one, if a renewal is due.
pub(crate) struct RenewCertificate(pub(crate) Bytes);
request! {
    RenewCertificate => Option<Bytes>, DIALING;
    send RenewCertificate(certificate) => PeerQuery::Renew { certificate };
    receive PeerReply::Renew(next) => next;
}

/// Requests the rights of a ticket. The response tells whether the sender's rights changed.
pub(crate) struct RedeemTicket(pub(crate) SecretText);
request! {
    RedeemTicket => Result<bool, AdmissionRefusal>, DIALING;
    send RedeemTicket(ticket) => PeerQuery::Redeem(ticket);
    receive PeerReply::Redeem(outcome) => outcome;
}

pub(crate) struct FetchClusterKey;
request! {
    FetchClusterKey => Option<SecretText>, CONNECTED_ONLY;
    send FetchClusterKey => PeerQuery::ClusterKey;
    receive PeerReply::ClusterKey(key) => key;
}

pub(crate) struct CheckIsAdmin;
request! {
    CheckIsAdmin => bool, CONNECTED_ONLY;
    send CheckIsAdmin => PeerQuery::IsAdmin;
    receive PeerReply::IsAdmin(is_admin) => is_admin;
}

pub(crate) struct LookUpPaths {
    pub(crate) cache: CacheId,
    pub(crate) hashes: Vec<StorePathHash>,
}
request! {
    LookUpPaths => Vec<PathRecord>, LIKELY_MISS;
    send LookUpPaths { cache, hashes } => PeerQuery::Paths { cache, hashes };
    receive PeerReply::Paths(messages) => decode_records(messages);
}

/// Requests a path's record with a signature by the cache's newest key.
#[derive(Clone)]
pub(crate) struct Countersign {
    pub(crate) cache: CacheId,
    pub(crate) hash: StorePathHash,
}
request! {
    Countersign => Option<PathRecord>, CONNECTED_ONLY;
    send Countersign { cache, hash } => PeerQuery::Countersign { cache, hashes: vec![hash] };
    receive PeerReply::Paths(messages) => decode_records(messages).pop();
}

/// Requests a build log or a realisation.
#[derive(Clone)]
pub(crate) struct FetchBlob {
    pub(crate) cache: CacheId,
    pub(crate) key: String,
}
request! {
    FetchBlob => Option<Bytes>, CONNECTED_ONLY;
    send FetchBlob { cache, key } => PeerQuery::Blob { cache, key };
    receive PeerReply::Blob(blob) => blob;
}

/// Queries which of these paths belong to private caches. The response is `None` if the member cannot tell.
pub(crate) struct FindPrivatePaths(pub(crate) Vec<StorePathHash>);
request! {
    FindPrivatePaths => Option<PrivateMatches>, CONNECTED_ONLY;
    send FindPrivatePaths(hashes) => PeerQuery::FindPrivate(hashes);
    receive PeerReply::FindPrivate(matches) => matches;
}

/// The response to a `PushedByQuery`: one page of the paths that a token's user has pushed to the member.
pub(crate) struct PushedPathsPage {
    pub(crate) paths: Vec<StorePathHash>,
    /// Whether the oldest pushes are no longer on record.
    pub(crate) is_truncated: bool,
}
request! {
    PushedByQuery => PushedPathsPage, DIALING;
    send request => PeerQuery::PushedBy(request);
    receive PeerReply::PushedBy(paths) => PushedPathsPage { paths, is_truncated: false };
    receive PeerReply::PushedRecently(paths) => PushedPathsPage { paths, is_truncated: true };
}

// Requests that a member with the cache's key signs and publishes a path that was pushed to the sender.
request! {
    SignRequest => SignReply, SIGNING;
    send request => PeerQuery::Sign(request);
    receive PeerReply::Sign(reply) => reply;
}

/// Requests a path record that was too long for its [`SignRequest`], which carried only this BLAKE3 hash of it.
pub(crate) struct FetchPathToSign(pub(crate) [u8; 32]);
request! {
    FetchPathToSign => Option<PathRecord>, CONNECTED_ONLY;
    send FetchPathToSign(hash) => PeerQuery::PathToSign(hash);
    receive PeerReply::Paths(messages) => decode_records(messages).pop();
}

request! {
    NarPullRequest => NarPartReply, PULL;
    send pull => PeerQuery::Pull(pull);
    receive PeerReply::Pull(pulled) => pulled;
}

// Requests that a member serves a NAR to the sender from its S3 bucket. The response tells whether it will.
request! {
    BucketServeRequest => bool, LIKELY_HIT;
    send request => PeerQuery::FromBucket(request);
    receive PeerReply::FromBucket(is_offered) => is_offered;
}

// Both members report their claims, so that no derivation is built twice.
request! {
    ClaimReport => ClaimReport, CONNECTED_ONLY;
    send report => PeerQuery::Claims(report);
    receive PeerReply::Claims(report) => report;
}

impl PeerRequest for NixStoreQuery {
    type Response = NixStoreReply;

    fn send_policy(&self) -> SendPolicy {
        match self {
            Self::Nar { .. } => SendPolicy::PIECE,
            Self::Explain { .. } => SendPolicy::CONNECTED_ONLY,
            Self::Changed
            | Self::Offer
            | Self::Filter { .. }
            | Self::Hash { .. }
            | Self::Path { .. }
            | Self::Paths { .. } => SendPolicy::LIKELY_HIT,
        }
    }

    fn into_query(self) -> PeerQuery {
        PeerQuery::Store(self)
    }

    fn response(reply: PeerReply) -> Option<NixStoreReply> {
        match reply {
            PeerReply::Store(reply) => Some(reply),
            _ => None,
        }
    }
}

// These two request that a member keeps copies of paths, or of their attachments.
request! {
    KeepPathsRequest => Vec<KeepReply>, CONNECTED_ONLY;
    send request => PeerQuery::Keep(request);
    receive PeerReply::Keep(decisions) => decisions;
}

request! {
    KeepAttachmentsRequest => Vec<KeepReply>, CONNECTED_ONLY;
    send request => PeerQuery::KeepAttachments(request);
    receive PeerReply::Keep(decisions) => decisions;
}

/// Asks a keeper which of these paths are intact in the bucket, each with the given NAR.
#[derive(Clone)]
pub(crate) struct FindInBucket {
    pub(crate) cache: CacheId,
    pub(crate) versions: Vec<PathVersion>,
}
request! {
    FindInBucket => Vec<StorePathHash>, DIALING;
    send FindInBucket { cache, versions } => PeerQuery::InBucket { cache, versions };
    receive PeerReply::InBucket(paths) => paths;
}

/// Tells a keeper which packs it should verify.
pub(crate) struct ReportDamagedPacks(pub(crate) Vec<PackId>);
request! {
    ReportDamagedPacks => (), DIALING;
    send ReportDamagedPacks(packs) => PeerQuery::Damaged(packs);
    receive PeerReply::Damaged => ();
}

/// Subscribes to a `NotifyPushing` at the member's next push. The response tells whether it has new paths already.
pub(crate) struct WatchPushes;
request! {
    WatchPushes => bool, CONNECTED_ONLY;
    send WatchPushes => PeerQuery::WatchPushes;
    receive PeerReply::WatchPushes(has_pushed) => has_pushed;
}

pub(crate) struct NotifyPushing;
request! {
    NotifyPushing => (), LIKELY_HIT;
    send NotifyPushing => PeerQuery::Pushing;
    receive PeerReply::Pushing => ();
}

/// Joins a member's queue of the neighbours that fetch from it, which tells how many share its bandwidth.
#[derive(Clone)]
pub(crate) struct JoinSpeedTestQueue;
request! {
    JoinSpeedTestQueue => SpeedTestPosition, CONNECTED_ONLY;
    send JoinSpeedTestQueue => PeerQuery::EnterCrowd;
    receive PeerReply::EnterCrowd(position) => position;
}

/// Requests the end of a member's log, with the records of all pushes that it has acknowledged.
#[derive(Clone)]
pub(crate) struct ReadWrittenLogEnd;
request! {
    ReadWrittenLogEnd => u64, CONNECTED_ONLY;
    send ReadWrittenLogEnd => PeerQuery::WrittenLogEnd;
    receive PeerReply::WrittenLogEnd(seq) => seq;
}

fn decode_records(messages: Vec<Option<Bytes>>) -> Vec<PathRecord> {
    let messages = messages.into_iter().flatten();
    messages
        .filter_map(|message| PathRecord::from_message(&message))
        .collect()
}
