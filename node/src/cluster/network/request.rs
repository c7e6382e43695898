//! Defines one type for each request that a member can send to another, with its response type and its send policy.
//!
//! [`call`](super::call) sends the requests, and [`query`](super::query) defines their wire format.

use attic_p2p::builds::claims::ClaimReport;
use attic_p2p::copies::KeepReply;
use attic_p2p::ids::CacheId;
use attic_p2p::membership::hello::Refusal;
use attic_p2p::record::PathRecord;
use attic_p2p::request_queue::SlotPolicy;
use attic_store::{PackId, StorePathHash};
use bytes::Bytes;

use crate::api::health::HealthReport;
use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply};
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::{
    AttachmentRequest, FromBucket, KeepRequest, PeerAddresses, PrivateFacts, Pull, Pulled,
    PushedBy, Query, Reply, SecretText, SignReply, SignRequest,
};
use crate::exchange::crowd::CrowdPlace;

/// A typed request, which converts itself to a [`PeerQuery`] and extracts its response from a [`PeerReply`].
pub(crate) trait Request {
    type Response;

    fn class(&self) -> Class;

    fn into_query(self) -> Query;

    /// Extracts the response. Returns `None` if `reply` belongs to another kind of request.
    fn response(reply: Reply) -> Option<Self::Response>;
}

/// How a request is sent: whether the member is dialed, how the request waits for a slot, and when it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Class {
    /// Whether the member is dialed first. This matters only in a large cluster, since a small one is fully connected.
    pub(super) dials: bool,
    pub(super) slot: SlotPolicy,
    pub(super) retry: Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Never,
    /// Retries if a busy member has dropped the request. Older members drop unknown requests in the same way.
    IfTurnedAway,
    /// Retries twice after any failure, because giving up would waste a lot of work.
    Twice,
}

impl Class {
    /// This policy is for a command or a job that needs this particular member.
    const ERRAND: Class = Class {
        dials: true,
        slot: SlotPolicy::Any,
        retry: Retry::Never,
    };
    /// This policy is for a caller that has a deadline, or that queries only connected members.
    const PROMPT: Class = Class {
        dials: false,
        ..Class::ERRAND
    };
    /// This policy is for a path that probably does not exist. Nix requests many, so they must not fill a queue.
    const MISS: Class = Class {
        slot: SlotPolicy::IfFree,
        ..Class::PROMPT
    };
    /// This policy is for a path that a member probably has, where a failure would make Nix build it.
    const HIT: Class = Class {
        retry: Retry::IfTurnedAway,
        ..Class::PROMPT
    };
    const PIECE: Class = Class {
        slot: SlotPolicy::Transfer,
        ..Class::HIT
    };
    const PULL: Class = Class {
        slot: SlotPolicy::Poll,
        retry: Retry::Twice,
        ..Class::PROMPT
    };
    const SIGNING: Class = Class {
        retry: Retry::Twice,
        ..Class::ERRAND
    };
}

/// Implements [`PeerRequest`] for a type. `send` builds the query, and each `receive` matches an accepted reply.
macro_rules! request {
    (
        $request:ty => $response:ty, $class:ident;
        send $fields:pat => $query:expr;
        $(receive $reply:pat => $value:expr;)+
    ) => {
        impl Request for $request {
            type Response = $response;

            fn class(&self) -> Class {
                Class::$class
            }

            fn into_query(self) -> Query {
                let $fields = self;
                $query
            }

            fn response(reply: Reply) -> Option<$response> {
                match reply {
                    $($reply => Some($value),)+
                    _ => None,
                }
            }
        }
    };
}

/// Carries a message of the log replication protocol.
#[derive(Clone)]
pub(crate) struct SyncLogs(pub(crate) Bytes);
request! {
    SyncLogs => Bytes, PROMPT;
    send SyncLogs(message) => Query::Sync(message);
    receive Reply::Sync(message) => message;
}

pub(crate) struct ListPeers;
request! {
    ListPeers => Vec<PeerAddresses>, PROMPT;
    send ListPeers => Query::Peers;
    receive Reply::Peers(peers) => peers;
}

/// Requests a member's health. The response is `None` if it is malformed.
pub(crate) struct ReadVerdict;
request! {
    ReadVerdict => Option<HealthReport>, PROMPT;
    send ReadVerdict => Query::Verdict;
    receive Reply::Verdict(json) => serde_json::from_str(&json).ok();
}

/// Requests a member's time, in Unix seconds.
#[derive(Clone)]
pub(crate) struct ReadClock;
request! {
    ReadClock => u64, PROMPT;
    send ReadClock => Query::Clock;
    receive Reply::Clock(time) => time;
}

/// Carries the sender's signed certificate. The response is the renewed one, if a renewal is due.
pub(crate) struct Renew(pub(crate) Bytes);
request! {
    Renew => Option<Bytes>, ERRAND;
    send Renew(certificate) => Query::Renew { certificate };
    receive Reply::Renew(next) => next;
}

/// Carries a ticket whose rights the sender requests. The response tells whether the sender's rights have changed.
pub(crate) struct Redeem(pub(crate) SecretText);
request! {
    Redeem => Result<bool, Refusal>, ERRAND;
    send Redeem(ticket) => Query::Redeem(ticket);
    receive Reply::Redeem(outcome) => outcome;
}

pub(crate) struct FetchClusterKey;
request! {
    FetchClusterKey => Option<SecretText>, PROMPT;
    send FetchClusterKey => Query::ClusterKey;
    receive Reply::ClusterKey(key) => key;
}

pub(crate) struct IsAdmin;
request! {
    IsAdmin => bool, PROMPT;
    send IsAdmin => Query::IsAdmin;
    receive Reply::IsAdmin(is_admin) => is_admin;
}

pub(crate) struct LookUpPaths {
    pub(crate) cache: CacheId,
    pub(crate) hashes: Vec<StorePathHash>,
}
request! {
    LookUpPaths => Vec<PathRecord>, MISS;
    send LookUpPaths { cache, hashes } => Query::Paths { cache, hashes };
    receive Reply::Paths(messages) => records(messages);
}

/// Requests a path's record with a signature by the cache's newest key.
#[derive(Clone)]
pub(crate) struct Countersign {
    pub(crate) cache: CacheId,
    pub(crate) hash: StorePathHash,
}
request! {
    Countersign => Option<PathRecord>, PROMPT;
    send Countersign { cache, hash } => Query::Vouch { cache, hashes: vec![hash] };
    receive Reply::Paths(messages) => records(messages).pop();
}

/// Requests a build log or a realisation.
#[derive(Clone)]
pub(crate) struct FetchBlob {
    pub(crate) cache: CacheId,
    pub(crate) key: String,
}
request! {
    FetchBlob => Option<Bytes>, PROMPT;
    send FetchBlob { cache, key } => Query::Blob { cache, key };
    receive Reply::Blob(blob) => blob;
}

/// Queries which of these paths belong to private caches. The response is `None` if the member cannot tell.
pub(crate) struct FindPrivate(pub(crate) Vec<StorePathHash>);
request! {
    FindPrivate => Option<PrivateFacts>, PROMPT;
    send FindPrivate(hashes) => Query::Private(hashes);
    receive Reply::Private(facts) => facts;
}

pub(crate) struct PushedPage {
    pub(crate) paths: Vec<StorePathHash>,
    /// Whether the oldest pushes are no longer on record.
    pub(crate) is_cut: bool,
}
request! {
    PushedBy => PushedPage, ERRAND;
    send request => Query::PushedBy(request);
    receive Reply::PushedBy(paths) => PushedPage { paths, is_cut: false };
    receive Reply::PushedRecently(paths) => PushedPage { paths, is_cut: true };
}

request! {
    SignRequest => SignReply, SIGNING;
    send request => Query::Sign(request);
    receive Reply::Sign(reply) => reply;
}

/// Requests the path that a [`SignRequest`] names by its hash.
pub(crate) struct FetchPathToSign(pub(crate) [u8; 32]);
request! {
    FetchPathToSign => Option<PathRecord>, PROMPT;
    send FetchPathToSign(hash) => Query::PathToSign(hash);
    receive Reply::Paths(messages) => records(messages).pop();
}

request! {
    Pull => Pulled, PULL;
    send pull => Query::Pull(pull);
    receive Reply::Pull(pulled) => pulled;
}

request! {
    FromBucket => bool, HIT;
    send request => Query::FromBucket(request);
    receive Reply::FromBucket(is_offered) => is_offered;
}

request! {
    ClaimReport => ClaimReport, PROMPT;
    send report => Query::Claims(report);
    receive Reply::Claims(report) => report;
}

impl Request for StoreQuery {
    type Response = StoreReply;

    fn class(&self) -> Class {
        match self {
            StoreQuery::Nar { .. } => Class::PIECE,
            StoreQuery::Explain { .. } => Class::PROMPT,
            StoreQuery::Changed
            | StoreQuery::Offer
            | StoreQuery::Filter { .. }
            | StoreQuery::Hash { .. }
            | StoreQuery::Path { .. }
            | StoreQuery::Paths { .. } => Class::HIT,
        }
    }

    fn into_query(self) -> Query {
        Query::Store(self)
    }

    fn response(reply: Reply) -> Option<StoreReply> {
        match reply {
            Reply::Store(reply) => Some(reply),
            _ => None,
        }
    }
}

request! {
    KeepRequest => Vec<KeepReply>, PROMPT;
    send request => Query::Keep(request);
    receive Reply::Keep(answers) => answers;
}

request! {
    AttachmentRequest => Vec<KeepReply>, PROMPT;
    send request => Query::KeepAttachments(request);
    receive Reply::Keep(answers) => answers;
}

/// Queries which of these path versions a keeper finds intact in the bucket now. The response lists their paths.
#[derive(Clone)]
pub(crate) struct FindInBucket {
    pub(crate) cache: CacheId,
    pub(crate) builds: Vec<Build>,
}
request! {
    FindInBucket => Vec<StorePathHash>, ERRAND;
    send FindInBucket { cache, builds } => Query::InBucket { cache, builds };
    receive Reply::InBucket(paths) => paths;
}

pub(crate) struct ReportDamage(pub(crate) Vec<PackId>);
request! {
    ReportDamage => (), ERRAND;
    send ReportDamage(packs) => Query::Damaged(packs);
    receive Reply::Damaged => ();
}

/// Requests that an older member fetches paths. The response is how many it accepts, counted from the first.
pub(crate) struct Hold {
    pub(crate) cache: CacheId,
    pub(crate) hashes: Vec<StorePathHash>,
}
request! {
    Hold => u32, PROMPT;
    send Hold { cache, hashes } => Query::Hold { cache, hashes };
    receive Reply::Hold { accepted } => accepted;
}

/// Requests that an older member keeps paths. The response tells for each path whether it will.
pub(crate) struct Promise {
    pub(crate) cache: CacheId,
    pub(crate) hashes: Vec<StorePathHash>,
}
request! {
    Promise => Vec<bool>, PROMPT;
    send Promise { cache, hashes } => Query::Promise { cache, hashes };
    receive Reply::Promise(given) => given;
}

/// Queries which of these paths an older member stores.
pub(crate) struct ListStored {
    pub(crate) cache: CacheId,
    pub(crate) hashes: Vec<StorePathHash>,
}
request! {
    ListStored => Vec<PathRecord>, PROMPT;
    send ListStored { cache, hashes } => Query::Paths { cache, hashes };
    receive Reply::Paths(messages) => records(messages);
}

pub(crate) struct IsLeaving;
request! {
    IsLeaving => bool, PROMPT;
    send IsLeaving => Query::IsLeaving;
    receive Reply::IsLeaving(is_leaving) => is_leaving;
}

pub(crate) struct WatchPushes;
request! {
    WatchPushes => bool, PROMPT;
    send WatchPushes => Query::WatchPushes;
    receive Reply::WatchPushes(has_pushed) => has_pushed;
}

pub(crate) struct Pushing;
request! {
    Pushing => (), HIT;
    send Pushing => Query::Pushing;
    receive Reply::Pushing => ();
}

#[derive(Clone)]
pub(crate) struct EnterCrowd;
request! {
    EnterCrowd => CrowdPlace, PROMPT;
    send EnterCrowd => Query::EnterCrowd;
    receive Reply::EnterCrowd(place) => place;
}

fn records(messages: Vec<Option<Bytes>>) -> Vec<PathRecord> {
    let messages = messages.into_iter().flatten();
    messages
        .filter_map(|message| PathRecord::from_message(&message))
        .collect()
}
