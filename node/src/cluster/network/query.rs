//! Defines the wire format of the requests between members, and of their replies.
//!
//! **Shape**: postcard, which encodes variants and fields by position, so their order must not change. An unknown
//! request gets no reply, which the sender treats as a failure. A variant named `Unused…` keeps the position of one
//! that only programs before 0.9.0 needed. The hash of a path is the hash part of its name.

use attic_p2p::Multiaddr;
use attic_p2p::builds::claims::ClaimReport;
use attic_p2p::control::{REQUEST_LEN_MAX, RESPONSE_LEN_MAX};
use attic_p2p::copies::KeepReply;
use attic_p2p::ids::{CacheId, ManifestId, NodeId};
use attic_p2p::membership::hello::AdmissionRefusal;
use attic_p2p::network::is_node_address;
use attic_p2p::record::{LogPosition, PathRecord};
use attic_store::{NarHash, PackId, PublicKey, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::auth::token::TokenText;
use crate::bucket::damage::PACKS_MAX;
use crate::caches::audience::PrivateCacheId;
use crate::cluster::exchange::speed_test_queue::SpeedTestPosition;
use crate::cluster::membership::join::with_peer_id;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::cluster::network::path_version::PathVersion;

/// A request from one member to another, as it is sent. Callers use the typed wrappers in `request.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerQuery {
    /// Carries a message of the log replication protocol.
    Sync(Bytes),
    /// Looks up at most [`HASHES_MAX`] paths.
    Paths {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    Unused2,
    /// Requests the renewal of an expiring or expired certificate.
    Renew {
        /// The sender's current signed certificate, in wire form.
        certificate: Bytes,
    },
    /// Requests the peer's own peers and their listen addresses.
    Peers,
    /// Requests chunks of a NAR that the peer is fetching from an upstream cache, or has named in a `Sign` request.
    Pull(NarPullRequest),
    /// Requests the peer's time, in Unix seconds.
    Clock,
    Unused7,
    /// Requests that the peer signs and publishes a path that was pushed to the sender.
    Sign(SignRequest),
    /// Requests the paths that a token's subject has pushed to the peer.
    PushedBy(PushedByQuery),
    /// Reports at most [`PACKS_MAX`] damaged packs of the bucket to a keeper.
    Damaged(Vec<PackId>),
    /// Requests signatures by the cache's newest key, for at most [`HASHES_MAX`] paths. The reply is a `Paths`.
    Countersign {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Requests a build log or a realisation.
    Blob {
        cache: CacheId,
        key: String,
    },
    /// Queries the Nix store that the peer shares.
    Store(NixStoreQuery),
    /// Requests a path record that was too long for its [`SignRequest`], by BLAKE3 hash.
    PathToSign([u8; 32]),
    /// Requests the cluster's root key, for a new administrator.
    ClusterKey,
    /// Queries whether the peer is an administrator and has the cluster key.
    IsAdmin,
    /// Requests that an administrator gives the sender the rights of this ticket.
    Redeem(SecretText),
    Unused18,
    /// Reports which derivations the sender is building, and the reply does the same, so that none is built twice.
    Claims(ClaimReport),
    /// Requests that the peer keeps paths, and fetches those that it is missing.
    Keep(KeepPathsRequest),
    /// Requests that the peer keeps build logs and realisations. The reply is a `Keep`.
    KeepAttachments(KeepAttachmentsRequest),
    /// Queries which of at most [`PRIVATE_MAX`] paths are private.
    FindPrivate(Vec<StorePathHash>),
    /// Requests the peer's health, for an administrator.
    Health,
    /// Queries which of at most [`HASHES_MAX`] versions a keeper finds intact in the bucket.
    InBucket {
        cache: CacheId,
        versions: Vec<PathVersion>,
    },
    /// Requests that the peer serves a NAR's chunks from its bucket, if it shares that.
    FromBucket(BucketServeRequest),
    /// Requests a `Pushing` message at the peer's next push. Until then, lookups of unknown paths can skip the peer.
    WatchPushes,
    /// Tells a peer that has sent `WatchPushes` that the sender is receiving pushes.
    Pushing,
    /// Joins the queue of nearby nodes that fetch paths from the peer which a public cache has too. They share an
    /// internet line, so they take turns to test if that cache is faster. The reply is the sender's position.
    EnterCrowd,
    /// Requests the end of the receiver's log, once that has all records that wait to be written.
    WrittenLogEnd,
}

/// Names a NAR and its manifest, which the receiver should serve to the sender from its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BucketServeRequest {
    pub(crate) cache: CacheId,
    pub(crate) nar: NarHash,
    pub(crate) manifest: ManifestId,
}

/// A request that the receiver keeps copies of attachments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeepAttachmentsRequest {
    pub(crate) cache: CacheId,
    /// The path and the key of each attachment, for at most [`HASHES_MAX`] attachments.
    pub(crate) attachments: Vec<(StorePathHash, String)>,
    /// Whether the sender is going away. The peer then accepts attachments even if it does not have their paths.
    pub(crate) is_parting: bool,
}

/// A request that the receiver stores paths and promises them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeepPathsRequest {
    pub(crate) cache: CacheId,
    /// The list has at most [`HASHES_MAX`] entries.
    pub(crate) versions: Vec<PathVersion>,
    /// In a handover, the sender is about to give up its copies, so the peer must check its own.
    pub(crate) is_handover: bool,
    /// In a handover, the peer must have the logs up to these positions, so that it knows of the pushes.
    pub(crate) frontiers: Vec<LogPosition>,
}

/// The reply to a [`PeerQuery`], usually to the one of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerReply {
    /// The response in the log replication protocol, possibly empty.
    Sync(Bytes),
    /// For each requested hash, the encoded path record, if there is one.
    Paths(Vec<Option<Bytes>>),
    Unused2,
    /// The renewed signed certificate, in wire form, or `None` if it is not due or the peer cannot issue one.
    Renew(Option<Bytes>),
    /// At most [`PEERS_MAX`] peers.
    Peers(Vec<PeerAddresses>),
    Pull(NarPartReply),
    Clock(u64),
    Unused7,
    Sign(SignReply),
    /// A sorted page of paths.
    PushedBy(Vec<StorePathHash>),
    /// A page as in `PushedBy`, from a peer that no longer has the oldest pushes on record.
    PushedRecently(Vec<StorePathHash>),
    /// The packs will be verified, unless they were recently.
    Damaged,
    /// The blob, or `None` if it is absent or too long for a reply.
    Blob(Option<Bytes>),
    Store(NixStoreReply),
    ClusterKey(Option<SecretText>),
    IsAdmin(bool),
    /// Whether the rights were changed. A ticket that the sender has used before does not change them.
    Redeem(Result<bool, AdmissionRefusal>),
    Unused17,
    Claims(ClaimReport),
    /// The peer's decision for each path.
    Keep(Vec<KeepReply>),
    /// The value is `None` if the peer cannot tell.
    FindPrivate(Option<PrivateMatches>),
    /// The health is JSON, so that it can gain fields. It has at most [`HEALTH_LEN_MAX`] bytes.
    Health(String),
    /// The paths whose requested version is intact in the bucket.
    InBucket(Vec<StorePathHash>),
    /// Whether the peer will serve the NAR.
    FromBucket(bool),
    /// Whether the peer may have paths that gossip has not delivered yet, as after a push.
    WatchPushes(bool),
    Pushing,
    EnterCrowd(SpeedTestPosition),
    /// The number of the last segment.
    WrittenLogEnd(u64),
}

/// The paths and keys that a peer knows to belong to private caches. It covers only caches that the requester may read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateMatches {
    /// The requested paths that one of these caches has or had.
    pub(crate) paths: Vec<(StorePathHash, PrivateCacheId)>,
    /// The public keys that these caches have or had.
    pub(crate) keys: Vec<(PrivateCacheId, PublicKey)>,
}

/// A key or a ticket as text, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretText(pub(crate) String);

impl std::fmt::Debug for SecretText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretText")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerAddresses {
    pub(crate) node: NodeId,
    /// At most [`PEER_ADDRESSES_MAX`] binary multiaddrs, without the peer id.
    addresses: Vec<Bytes>,
}

impl PeerAddresses {
    pub(crate) fn new(node: NodeId, addresses: &[Multiaddr]) -> Self {
        let addresses = addresses.iter().take(PEER_ADDRESSES_MAX);
        Self {
            node,
            addresses: addresses.map(|address| address.to_vec().into()).collect(),
        }
    }

    /// Returns the valid addresses, with the peer id appended.
    pub(crate) fn multiaddrs(&self) -> impl Iterator<Item = Multiaddr> {
        self.addresses.iter().filter_map(|bytes| {
            let address = Multiaddr::try_from(bytes.to_vec()).ok()?;
            with_peer_id(address, &self.node).filter(is_node_address)
        })
    }
}

impl PeerQuery {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain data").into()
    }

    /// Returns `None` for malformed input or an overlong list.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        if bytes.len() > REQUEST_LEN_MAX {
            return None;
        }
        let query = postcard::from_bytes(bytes).ok()?;
        let is_within_limits = match &query {
            Self::Paths { hashes, .. }
            | Self::Store(NixStoreQuery::Paths { hashes, .. })
            | Self::Countersign { hashes, .. } => hashes.len() <= HASHES_MAX,
            Self::Keep(KeepPathsRequest { versions, .. }) | Self::InBucket { versions, .. } => {
                versions.len() <= HASHES_MAX
            }
            Self::KeepAttachments(request) => request.attachments.len() <= HASHES_MAX,
            Self::FindPrivate(hashes) => hashes.len() <= PRIVATE_MAX,
            Self::Damaged(packs) => packs.len() <= PACKS_MAX,
            _ => true,
        };
        is_within_limits.then_some(query)
    }
}

impl PeerReply {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain data").into()
    }

    /// Builds a `Paths` reply. Records that would exceed the size limit become `None`.
    pub(crate) fn paths(records: impl Iterator<Item = Option<PathRecord>>) -> Self {
        let mut remaining_len = PATHS_LEN_MAX;
        let messages = records.map(|record| {
            let message = record?.to_message().ok()?;
            remaining_len = remaining_len.checked_sub(message.len())?;
            Some(message.into())
        });
        Self::Paths(messages.collect())
    }

    /// Returns `None` for malformed input or an overlong list.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        if bytes.len() > RESPONSE_LEN_MAX {
            return None;
        }
        let is_long = |peer: &PeerAddresses| peer.addresses.len() > PEER_ADDRESSES_MAX;
        match postcard::from_bytes(bytes).ok()? {
            Self::Peers(peers) if peers.len() > PEERS_MAX || peers.iter().any(is_long) => None,
            Self::Health(json) if json.len() > HEALTH_LEN_MAX => None,
            reply => Some(reply),
        }
    }
}

/// A request for the next chunks of a NAR, which the peer may still be receiving itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NarPullRequest {
    pub(crate) cache: CacheId,
    /// The path that the NAR belongs to.
    pub(crate) hash: StorePathHash,
    pub(crate) nar: NarHash,
    /// The offset of the first requested chunk in the NAR.
    pub(crate) from: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NarPartReply {
    Unavailable,
    /// These are the next chunks, in order. The list is empty if no chunk is ready yet.
    Chunks(Vec<PulledChunk>),
    /// These are the next chunks, after which the peer has no more yet but is worth waiting for. Either it is still
    /// fetching for its own clients, or its upload limit delays a NAR that only it has.
    AllSoFar(Vec<PulledChunk>),
}

impl NarPartReply {
    /// Returns the total length of the compressed chunks.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Unavailable => 0,
            Self::Chunks(chunks) | Self::AllSoFar(chunks) => {
                chunks.iter().map(|chunk| chunk.frame.len() as u64).sum()
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PulledChunk {
    /// The uncompressed length in bytes.
    pub(crate) raw_len: u32,
    /// The chunk's zstd frame.
    pub(crate) frame: Bytes,
}

/// A request for one page of the paths that a token subject pushed to a cache. The page starts behind the hash `after`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PushedByQuery {
    pub(crate) cache: CacheId,
    pub(crate) subject: String,
    pub(crate) after: Option<StorePathHash>,
}

/// A request that a member with the cache's signing key signs and publishes a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignRequest {
    pub(crate) cache: CacheId,
    /// The pushing client's token. It is empty if the requester itself may write the cache.
    pub(crate) token: TokenText,
    /// The path record as a message or, if that is too long for a request, its 32-byte BLAKE3 hash.
    /// The NAR can be pulled from the requester.
    pub(crate) path: Bytes,
    /// Whether the path replaces one that has different contents.
    pub(crate) replaces: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignReply {
    /// The signer is still working, so the request should be repeated.
    Working,
    /// The path is published. The bytes are its signed record, encoded as a message.
    Signed(Bytes),
    Refused(String),
    /// The node does not sign for this requester or token.
    NotHere,
    Failed(String),
}

/// The maximum number of paths in one request.
pub(crate) const HASHES_MAX: usize = 128;
pub(crate) const PRIVATE_MAX: usize = 1024;
/// The maximum bytes of the records in one reply. The rest of the reply is for their length prefixes.
const PATHS_LEN_MAX: usize = RESPONSE_LEN_MAX - 8 * HASHES_MAX;
const _: () = assert!(PathRecord::LEN_MAX + 8 <= PATHS_LEN_MAX);
const HEALTH_LEN_MAX: usize = 16 << 10;
pub(crate) const PEERS_MAX: usize = 64;
/// The maximum number of addresses for one node, which is as many as a dialer keeps.
pub(crate) const PEER_ADDRESSES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use attic_p2p::builds::claims::{BuildClaim, ClaimStage};
    use attic_p2p::identity::Identity;
    use attic_p2p::ids::BuildId;
    use attic_p2p::network::ADDRESS_LEN_MAX;
    use attic_p2p::record::NarTag;
    use attic_store::delta::BaseRegion;
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::api::diagnosis::PathOfferStatus;
    use crate::nix_store::checks::CheckLevel;

    #[test]
    fn queries_round_trip_and_long_lists_are_refused() {
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        for (count, is_read) in [(0, true), (HASHES_MAX, true), (HASHES_MAX + 1, false)] {
            let hashes = vec![hash; count];
            let query = PeerQuery::Paths { cache, hashes };
            assert_eq!(PeerQuery::decode(&query.encode()), is_read.then_some(query));
        }
        let query = PeerQuery::Sync(Bytes::from_static(b"x"));
        assert_eq!(PeerQuery::decode(&query.encode()), Some(query));
    }

    /// Bytes that members of 0.10.0 send and understand.
    #[test]
    fn golden_queries_and_replies() {
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        let ab = || Bytes::from_static(b"ab");
        let one = "01".repeat(16);
        let two = "02".repeat(20);
        let three = "03".repeat(32);
        let query = |query: PeerQuery, golden: &str| {
            assert_eq!(HEXLOWER.encode(&query.encode()), golden, "{query:?}");
            assert_eq!(PeerQuery::decode(&query.encode()), Some(query));
        };
        let of_paths = |tag: &str, make: &dyn Fn(Vec<StorePathHash>) -> PeerQuery| {
            query(make(vec![hash]), &format!("{tag}{one}01{two}"));
        };
        of_paths("01", &|hashes| PeerQuery::Paths { cache, hashes });
        of_paths("0b", &|hashes| PeerQuery::Countersign { cache, hashes });
        query(PeerQuery::Sync(ab()), "00026162");
        query(PeerQuery::Renew { certificate: ab() }, "03026162");
        query(PeerQuery::Peers, "04");
        let pull = NarPullRequest {
            cache,
            hash,
            nar: NarHash::from_bytes([3; 32]),
            from: 300,
        };
        query(PeerQuery::Pull(pull), &format!("05{one}{two}{three}ac02"));
        query(PeerQuery::Clock, "06");
        query(PeerQuery::Health, "17");
        query(PeerQuery::FindPrivate(vec![hash]), &format!("1601{two}"));
        let sign = SignRequest {
            cache,
            token: "t".into(),
            path: ab(),
            replaces: true,
        };
        query(PeerQuery::Sign(sign), &format!("08{one}017402616201"));
        let pushed_by = PushedByQuery {
            cache,
            subject: "ci".to_owned(),
            after: Some(hash),
        };
        query(
            PeerQuery::PushedBy(pushed_by),
            &format!("09{one}02636901{two}"),
        );
        let pack = PackId::from_bytes([1; 16]);
        query(PeerQuery::Damaged(vec![pack]), &format!("0a01{one}"));
        let build = BuildId::from_bytes([1; 16]);
        let stage = ClaimStage::Built;
        let report = ClaimReport {
            version: 300,
            cache: Some(cache),
            claims: vec![BuildClaim {
                build,
                stage,
                millis: 5,
            }],
        };
        let claims = format!("ac0201{one}01{one}0205");
        query(PeerQuery::Claims(report.clone()), &format!("13{claims}"));

        let reply = |reply: PeerReply, golden: &str| {
            assert_eq!(HEXLOWER.encode(&reply.encode()), golden, "{reply:?}");
            assert_eq!(PeerReply::decode(&reply.encode()), Some(reply));
        };
        reply(PeerReply::Sync(ab()), "00026162");
        reply(PeerReply::Paths(vec![None, Some(ab())]), "01020001026162");
        reply(PeerReply::Renew(None), "0300");
        reply(PeerReply::Renew(Some(ab())), "0301026162");
        let peers = PeerReply::Peers(vec![peer()]);
        reply(peers, &format!("0401{three}0108040a000001061e42"));
        reply(PeerReply::Pull(NarPartReply::Unavailable), "0500");
        let raw_len = 300;
        let frame = ab();
        let chunks = vec![PulledChunk { raw_len, frame }];
        reply(
            PeerReply::Pull(NarPartReply::Chunks(chunks)),
            "050101ac02026162",
        );
        reply(
            PeerReply::Pull(NarPartReply::AllSoFar(Vec::new())),
            "050200",
        );
        reply(PeerReply::Clock(300), "06ac02");
        reply(PeerReply::Sign(SignReply::Working), "0800");
        reply(PeerReply::Sign(SignReply::Signed(ab())), "0801026162");
        reply(
            PeerReply::Sign(SignReply::Refused("no".into())),
            "0802026e6f",
        );
        reply(PeerReply::Sign(SignReply::NotHere), "0803");
        reply(
            PeerReply::Sign(SignReply::Failed("no".into())),
            "0804026e6f",
        );
        reply(PeerReply::PushedBy(vec![hash]), &format!("0901{two}"));
        reply(PeerReply::PushedRecently(vec![hash]), &format!("0a01{two}"));
        reply(PeerReply::Damaged, "0b");
        reply(PeerReply::FindPrivate(None), "1400");
        let private = PrivateCacheId {
            name: "ci".parse().unwrap(),
            id: Some(cache),
        };
        let matches = PrivateMatches {
            paths: vec![(hash, private)],
            keys: Vec::new(),
        };
        reply(
            PeerReply::FindPrivate(Some(matches)),
            &format!("140101{two}02636901{one}00"),
        );
        reply(PeerReply::Claims(report), &format!("12{claims}"));
    }

    #[test]
    fn golden_messages_about_rights_copies_and_nix_stores() {
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        let nar = NarHash::from_bytes([3; 32]);
        let [one, two, three] = ["01".repeat(16), "02".repeat(20), "03".repeat(32)];
        let ab = || "ab".to_owned();
        let keep = KeepPathsRequest {
            cache,
            versions: vec![PathVersion {
                hash,
                nar: NarTag::of(&nar),
            }],
            is_handover: true,
            frontiers: Vec::new(),
        };
        let attachments = KeepAttachmentsRequest {
            cache,
            attachments: vec![(hash, ab())],
            is_parting: true,
        };
        let filter = NixStoreQuery::Filter {
            name: [3; 32],
            piece: 5,
        };
        let piece = NixStoreQuery::Nar {
            cache,
            hash,
            nar,
            piece: 5,
            base: None,
            check: CheckLevel::Hash,
            takes_any_region: true,
        };
        let paths = NixStoreQuery::Paths {
            cache,
            hashes: vec![hash],
        };
        let in_bucket = PeerQuery::InBucket {
            cache,
            versions: keep.versions.clone(),
        };
        let from_bucket = PeerQuery::FromBucket(BucketServeRequest {
            cache,
            nar: NarHash::from_bytes([3; 32]),
            manifest: ManifestId::from_bytes([3; 32]),
        });
        for (query, golden) in [
            (PeerQuery::WatchPushes, "1a".into()),
            (PeerQuery::Pushing, "1b".into()),
            (PeerQuery::EnterCrowd, "1c".into()),
            (PeerQuery::WrittenLogEnd, "1d".into()),
            (from_bucket, format!("19{one}{three}{three}")),
            (in_bucket, format!("18{one}01{two}{}", &three[..16])),
            (
                PeerQuery::Blob { cache, key: ab() },
                format!("0c{one}026162"),
            ),
            (PeerQuery::Store(NixStoreQuery::Changed), "0d00".into()),
            (PeerQuery::Store(NixStoreQuery::Offer), "0d01".into()),
            (PeerQuery::Store(filter), format!("0d02{three}05")),
            (
                PeerQuery::Store(NixStoreQuery::Path { cache, hash }),
                format!("0d03{one}{two}"),
            ),
            (
                PeerQuery::Store(piece),
                format!("0d04{one}{two}{three}05000101"),
            ),
            (
                PeerQuery::Store(NixStoreQuery::Explain { cache, hash }),
                format!("0d05{one}{two}"),
            ),
            (PeerQuery::Store(paths), format!("0d06{one}01{two}")),
            (
                PeerQuery::Store(NixStoreQuery::Hash { cache, hash, nar }),
                format!("0d07{one}{two}{three}"),
            ),
            (PeerQuery::PathToSign([3; 32]), format!("0e{three}")),
            (PeerQuery::ClusterKey, "0f".into()),
            (PeerQuery::IsAdmin, "10".into()),
            (PeerQuery::Redeem(SecretText(ab())), "11026162".into()),
            (
                PeerQuery::Keep(keep),
                format!("14{one}01{two}{}0100", &three[..16]),
            ),
            (
                PeerQuery::KeepAttachments(attachments),
                format!("15{one}01{two}02616201"),
            ),
        ] {
            assert_eq!(HEXLOWER.encode(&query.encode()), golden, "{query:?}");
            assert_eq!(PeerQuery::decode(&query.encode()), Some(query));
        }
        let explanation = NixStoreReply::Explanation(PathOfferStatus::NotShared);
        let region_delta =
            NixStoreReply::RegionDelta(BaseRegion { offset: 1, len: 2 }, ab().into());
        for (reply, golden) in [
            (PeerReply::Blob(Some(ab().into())), "0c01026162"),
            (PeerReply::Store(NixStoreReply::Unavailable), "0d00"),
            (PeerReply::Store(NixStoreReply::RetryLater), "0d01"),
            (PeerReply::Store(NixStoreReply::Offer(Vec::new())), "0d0200"),
            (
                PeerReply::Store(NixStoreReply::Bytes(ab().into())),
                "0d03026162",
            ),
            (PeerReply::Store(explanation), "0d0401"),
            (
                PeerReply::Store(NixStoreReply::Delta(ab().into())),
                "0d05026162",
            ),
            (
                PeerReply::Store(NixStoreReply::Unhashed(ab().into())),
                "0d06026162",
            ),
            (PeerReply::Store(NixStoreReply::Intact), "0d07"),
            (PeerReply::Store(region_delta), "0d080102026162"),
            (PeerReply::ClusterKey(Some(SecretText(ab()))), "0e01026162"),
            (PeerReply::IsAdmin(true), "0f01"),
            (PeerReply::Redeem(Ok(true)), "100001"),
            (PeerReply::Keep(vec![KeepReply::Promised]), "130100"),
            (PeerReply::WatchPushes(true), "1801"),
            (PeerReply::Pushing, "19"),
            (PeerReply::WrittenLogEnd(300), "1bac02"),
            (
                PeerReply::EnterCrowd(SpeedTestPosition {
                    others: 9,
                    ahead: 2,
                }),
                "1a0902",
            ),
            (PeerReply::FromBucket(true), "1701"),
            (PeerReply::InBucket(vec![hash]), &format!("1601{two}")),
        ] {
            assert_eq!(HEXLOWER.encode(&reply.encode()), golden, "{reply:?}");
            assert_eq!(PeerReply::decode(&reply.encode()), Some(reply));
        }
    }

    fn peer() -> PeerAddresses {
        let address = "/ip4/10.0.0.1/tcp/7746".parse().unwrap();
        PeerAddresses::new(NodeId::from_bytes([3; 32]), &[address])
    }

    #[test]
    fn long_lists_of_peers_and_of_addresses_are_refused() {
        for (peers, addresses, is_read) in [
            (0, 0, true),
            (PEERS_MAX, PEER_ADDRESSES_MAX, true),
            (PEERS_MAX + 1, 1, false),
            (1, PEER_ADDRESSES_MAX + 1, false),
        ] {
            let mut peer = peer();
            peer.addresses.resize(addresses, peer.addresses[0].clone());
            let reply = PeerReply::Peers(vec![peer; peers]);
            assert_eq!(PeerReply::decode(&reply.encode()), is_read.then_some(reply));
        }
    }

    #[test]
    fn the_longest_list_of_peers_fits_into_a_reply() {
        let mut peer = peer();
        peer.addresses = vec![vec![0; ADDRESS_LEN_MAX].into(); PEER_ADDRESSES_MAX];
        let reply = PeerReply::Peers(vec![peer; PEERS_MAX]);
        assert!(reply.encode().len() <= RESPONSE_LEN_MAX);
    }

    #[test]
    fn only_node_addresses_are_accepted_and_get_the_peer_id() {
        let node = Identity::from_seed([3; 32]).node_id();
        let name = node.peer_id().unwrap();
        let relay = Identity::from_seed([4; 32]).node_id().peer_id().unwrap();
        let circuit = format!("/ip4/10.0.0.1/tcp/1/p2p/{relay}/p2p-circuit");
        let named = format!("/ip4/10.0.0.1/tcp/1/p2p/{relay}");
        let garbage = &[0xff; 9][..];
        for (text, is_read) in [
            ("/ip4/10.0.0.1/tcp/7746", true),
            ("/dns/example.org/tcp/1", true),
            (&*circuit, true),
            (&*named, false),
            ("/ip4/10.0.0.1/tcp/0", false),
            ("/ip4/0.0.0.0/tcp/7746", false),
            ("/ip4/10.0.0.1/udp/7746", false),
            ("/memory/7", false),
        ] {
            let peer = PeerAddresses::new(node, &[text.parse().unwrap()]);
            let read: Vec<_> = peer.multiaddrs().map(|read| read.to_string()).collect();
            let wanted = is_read.then(|| format!("{text}/p2p/{name}"));
            assert_eq!(read, Vec::from_iter(wanted));
        }
        let addresses = vec![Bytes::from_static(garbage), Bytes::new()];
        let peer = PeerAddresses { node, addresses };
        assert_eq!(peer.multiaddrs().count(), 0);
    }

    #[test]
    fn any_bytes_are_read_or_refused() {
        let cache = CacheId::from_bytes([1; 16]);
        let hashes = vec![StorePathHash::from_bytes([2; 20]); 3];
        let bytes = PeerQuery::Paths { cache, hashes }.encode();
        for len in 0..bytes.len() {
            assert_eq!(PeerQuery::decode(&bytes.slice(..len)), None, "{len}");
        }
        for byte in 0..=255 {
            let _ = PeerQuery::decode(&Bytes::copy_from_slice(&[byte; 40]));
            let _ = PeerReply::decode(&Bytes::copy_from_slice(&[byte; 40]));
        }
    }
}
