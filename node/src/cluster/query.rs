//! Small requests between nodes, and their replies.
//!
//! **Shape**: postcard. An unknown request gets no reply, which the sender treats as a failure.

use attic_p2p::Multiaddr;
use attic_p2p::control::{REQUEST_LEN_MAX, RESPONSE_LEN_MAX};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::is_node_address;
use attic_store::{NarHash, PackId, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::auth::token::TokenText;
use crate::bucket::damage::PACKS_MAX;
use crate::cluster::store_query::{StoreQuery, StoreReply};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// A log sync request for the replica.
    Sync(Bytes),
    /// Looks up paths by hash part. At most [`HASHES_MAX`].
    Paths {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Asks the peer to replicate these paths' NARs.
    Hold {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Requests the renewal of an expiring or expired certificate.
    Renew {
        /// The sender's current signed certificate, in wire form.
        certificate: Bytes,
    },
    /// Requests the peer's own peers and their listen addresses.
    Peers,
    /// Requests chunks of an upstream NAR.
    Pull(Pull),
    /// Requests the peer's time.
    Clock,
    /// Asks the peer to keep paths until the bucket has them, so that the sender can evict them. At
    /// most [`HASHES_MAX`].
    Promise {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Asks the peer to sign and publish a path that was pushed to the sender.
    Sign(SignRequest),
    /// Requests the paths that a subject pushed to the peer.
    PushedBy(PushedBy),
    /// Reports damaged bucket packs to a keeper. At most [`PACKS_MAX`].
    Damaged(Vec<PackId>),
    /// Requests signatures by the cache's newest key. At most [`HASHES_MAX`].
    Vouch {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Requests a build log or a realisation. Older versions do not answer.
    Blob { cache: CacheId, key: String },
    /// About the Nix store of a member.
    Store(StoreQuery),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The replica's response, possibly empty.
    Sync(Bytes),
    /// For each hash part a path record in its wire form, if there is one.
    Paths(Vec<Option<Bytes>>),
    /// The number of paths accepted for replication.
    Hold {
        accepted: u32,
    },
    /// The renewed signed certificate, in wire form. `None` if it is not due or the peer cannot
    /// issue.
    Renew(Option<Bytes>),
    /// At most [`PEERS_MAX`] peers.
    Peers(Vec<PeerAddresses>),
    /// The next chunks of the NAR.
    Pull(Pulled),
    /// In seconds since 1970.
    Clock(u64),
    /// For each path, whether it will be kept.
    Promise(Vec<bool>),
    Sign(SignReply),
    /// A sorted page of paths.
    PushedBy(Vec<StorePathHash>),
    /// Like `PushedBy`, but the oldest pushes are no longer on record.
    PushedRecently(Vec<StorePathHash>),
    /// The packs will be verified, unless they were recently.
    Damaged,
    /// `None` if the blob is absent, or too long for a reply.
    Blob(Option<Bytes>),
    Store(StoreReply),
}

/// A node's listen addresses, as reported by a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerAddresses {
    pub(crate) node: NodeId,
    /// Binary multiaddrs without the peer id. At most [`PEER_ADDRESSES_MAX`].
    addresses: Vec<Bytes>,
}

impl PeerAddresses {
    /// A node and the first [`PEER_ADDRESSES_MAX`] of these addresses.
    pub(crate) fn new(node: NodeId, addresses: &[Multiaddr]) -> PeerAddresses {
        let addresses = addresses.iter().take(PEER_ADDRESSES_MAX);
        PeerAddresses {
            node,
            addresses: addresses.map(|address| address.to_vec().into()).collect(),
        }
    }

    /// The valid node addresses, with the peer id appended.
    pub(crate) fn multiaddrs(&self) -> impl Iterator<Item = Multiaddr> {
        self.addresses.iter().filter_map(|bytes| {
            let address = Multiaddr::try_from(bytes.to_vec()).ok()?;
            let peer = self.node.peer_id()?;
            let named = format!("{address}/p2p/{peer}").parse().ok()?;
            is_node_address(&named).then_some(named)
        })
    }
}

impl Query {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("plain data").into()
    }

    /// Returns `None` for malformed input or an overlong list.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Query> {
        if bytes.len() > REQUEST_LEN_MAX {
            return None;
        }
        let query = postcard::from_bytes(bytes).ok()?;
        match &query {
            Query::Paths { hashes, .. }
            | Query::Hold { hashes, .. }
            | Query::Promise { hashes, .. }
            | Query::Vouch { hashes, .. }
                if hashes.len() > HASHES_MAX =>
            {
                None
            }
            Query::Damaged(packs) if packs.len() > PACKS_MAX => None,
            Query::Sync(_)
            | Query::Paths { .. }
            | Query::Hold { .. }
            | Query::Renew { .. }
            | Query::Peers
            | Query::Pull(_)
            | Query::Clock
            | Query::Promise { .. }
            | Query::Sign(_)
            | Query::PushedBy(_)
            | Query::Damaged(_)
            | Query::Blob { .. }
            | Query::Store(_)
            | Query::Vouch { .. } => Some(query),
        }
    }
}

impl Reply {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("plain data").into()
    }

    /// Returns `None` for malformed input or an overlong list.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Reply> {
        if bytes.len() > RESPONSE_LEN_MAX {
            return None;
        }
        let reply = postcard::from_bytes(bytes).ok()?;
        let is_long = match &reply {
            Reply::Peers(peers) => {
                let mut lens = peers.iter().map(|peer| peer.addresses.len());
                peers.len() > PEERS_MAX || lens.any(|len| len > PEER_ADDRESSES_MAX)
            }
            Reply::Sync(_)
            | Reply::Paths(_)
            | Reply::Hold { .. }
            | Reply::Renew(_)
            | Reply::Pull(_)
            | Reply::Clock(_)
            | Reply::Promise(_)
            | Reply::Sign(_)
            | Reply::PushedBy(_)
            | Reply::PushedRecently(_)
            | Reply::Blob(_)
            | Reply::Store(_)
            | Reply::Damaged => false,
        };
        (!is_long).then_some(reply)
    }
}

/// Asks for chunks of a NAR that an upstream has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) cache: CacheId,
    /// The path that the NAR belongs to.
    pub(crate) hash: StorePathHash,
    pub(crate) nar: NarHash,
    /// Offset of the first chunk in the NAR.
    pub(crate) from: u64,
}

/// The reply to a pull.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pulled {
    /// The peer cannot supply the NAR.
    Nothing,
    /// Consecutive chunks. Empty if no chunk is ready yet.
    Chunks(Vec<PulledChunk>),
    /// Like `Chunks`, but the peer has no more yet and is still fetching for its own clients.
    AllSoFar(Vec<PulledChunk>),
}

impl Pulled {
    /// Bytes of its frames.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Pulled::Nothing => 0,
            Pulled::Chunks(chunks) | Pulled::AllSoFar(chunks) => {
                chunks.iter().map(|chunk| chunk.frame.len() as u64).sum()
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PulledChunk {
    /// Uncompressed length in bytes.
    pub(crate) raw_len: u32,
    /// The chunk's zstd frame.
    pub(crate) frame: Bytes,
}

/// A request for the paths that a token subject pushed to a cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PushedBy {
    pub(crate) cache: CacheId,
    pub(crate) subject: String,
    /// The page starts after this hash.
    pub(crate) after: Option<StorePathHash>,
}

/// Asks for a path to be signed and published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignRequest {
    pub(crate) cache: CacheId,
    /// The pushing client's token.
    pub(crate) token: TokenText,
    /// The path record in wire form. Its NAR can be pulled from the requester.
    pub(crate) path: Bytes,
    /// Whether the path replaces different contents; see `Arrival`.
    pub(crate) replaces: bool,
}

/// The status of a signing request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignReply {
    /// In progress; ask again.
    Working,
    /// Published. Holds the signed record in wire form.
    Signed(Bytes),
    /// Refused, with the reason.
    Refused(String),
    /// The node does not sign for this requester or token.
    NotHere,
    /// A temporary failure, with the reason.
    Failed(String),
}

/// Maximum hash parts per request.
pub(crate) const HASHES_MAX: usize = 128;
/// Maximum nodes per reply.
pub(crate) const PEERS_MAX: usize = 64;
/// Maximum addresses per node: as many as a dialer keeps.
pub(crate) const PEER_ADDRESSES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use attic_p2p::dialer::ADDRESS_LEN_MAX;
    use attic_p2p::identity::Identity;
    use attic_store::NarHash;
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::cluster::query::PulledChunk;

    #[test]
    fn questions_survive_the_wire_and_long_lists_do_not() {
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        for (count, is_read) in [(0, true), (HASHES_MAX, true), (HASHES_MAX + 1, false)] {
            let query = Query::Paths {
                cache,
                hashes: vec![hash; count],
            };
            assert_eq!(Query::decode(&query.encode()), is_read.then_some(query));
        }
        let query = Query::Sync(Bytes::from_static(b"x"));
        assert_eq!(Query::decode(&query.encode()), Some(query));
    }

    /// Bytes that nodes of earlier versions send and understand.
    #[test]
    fn golden_questions_and_answers() {
        let cache = CacheId::from_bytes([1; 16]);
        let hashes = vec![StorePathHash::from_bytes([2; 20])];
        let certificate = Bytes::from_static(b"ab");
        let (one, two, three) = ("01".repeat(16), "02".repeat(20), "03".repeat(32));
        let questions = [
            (Query::Sync(certificate.clone()), "00026162".to_owned()),
            (
                Query::Paths {
                    cache,
                    hashes: hashes.clone(),
                },
                format!("01{one}01{two}"),
            ),
            (
                Query::Hold {
                    cache,
                    hashes: hashes.clone(),
                },
                format!("02{one}01{two}"),
            ),
            (
                Query::Renew {
                    certificate: certificate.clone(),
                },
                "03026162".to_owned(),
            ),
            (Query::Peers, "04".to_owned()),
            (
                Query::Pull(Pull {
                    cache,
                    hash: StorePathHash::from_bytes([2; 20]),
                    nar: NarHash::from_bytes([3; 32]),
                    from: 300,
                }),
                format!("05{one}{two}{three}ac02"),
            ),
            (Query::Clock, "06".to_owned()),
            (
                Query::Vouch {
                    cache,
                    hashes: hashes.clone(),
                },
                format!("0b{one}01{two}"),
            ),
            (Query::Promise { cache, hashes }, format!("07{one}01{two}")),
            (
                Query::Sign(SignRequest {
                    cache,
                    token: "t".into(),
                    path: certificate.clone(),
                    replaces: true,
                }),
                format!("08{one}017402616201"),
            ),
            (
                Query::PushedBy(PushedBy {
                    cache,
                    subject: "ci".to_owned(),
                    after: Some(StorePathHash::from_bytes([2; 20])),
                }),
                format!("09{one}02636901{two}"),
            ),
            (
                Query::Damaged(vec![PackId::from_bytes([1; 16])]),
                format!("0a01{one}"),
            ),
        ];
        for (query, golden) in questions {
            let golden = HEXLOWER.decode(golden.as_bytes()).unwrap();
            assert_eq!(query.encode(), golden, "{query:?}");
            assert_eq!(Query::decode(&golden.into()), Some(query));
        }
        let answers = [
            (Reply::Sync(certificate.clone()), "00026162".to_owned()),
            (
                Reply::Paths(vec![None, Some(certificate.clone())]),
                "01020001026162".to_owned(),
            ),
            (Reply::Hold { accepted: 300 }, "02ac02".to_owned()),
            (Reply::Renew(None), "0300".to_owned()),
            (
                Reply::Renew(Some(certificate.clone())),
                "0301026162".to_owned(),
            ),
            (
                Reply::Peers(vec![peer(&["/ip4/10.0.0.1/tcp/7746"])]),
                format!("0401{three}0108040a000001061e42"),
            ),
            (Reply::Pull(Pulled::Nothing), "0500".to_owned()),
            (
                Reply::Pull(Pulled::Chunks(vec![PulledChunk {
                    raw_len: 300,
                    frame: Bytes::from_static(b"ab"),
                }])),
                "050101ac02026162".to_owned(),
            ),
            (
                Reply::Pull(Pulled::AllSoFar(Vec::new())),
                "050200".to_owned(),
            ),
            (Reply::Clock(300), "06ac02".to_owned()),
            (Reply::Promise(vec![true, false]), "07020100".to_owned()),
            (Reply::Sign(SignReply::Working), "0800".to_owned()),
            (
                Reply::Sign(SignReply::Signed(certificate)),
                "0801026162".to_owned(),
            ),
            (
                Reply::Sign(SignReply::Refused("no".to_owned())),
                "0802026e6f".to_owned(),
            ),
            (Reply::Sign(SignReply::NotHere), "0803".to_owned()),
            (
                Reply::Sign(SignReply::Failed("no".to_owned())),
                "0804026e6f".to_owned(),
            ),
            (
                Reply::PushedBy(vec![StorePathHash::from_bytes([2; 20])]),
                format!("0901{two}"),
            ),
            (
                Reply::PushedRecently(vec![StorePathHash::from_bytes([2; 20])]),
                format!("0a01{two}"),
            ),
            (Reply::Damaged, "0b".to_owned()),
        ];
        for (reply, golden) in answers {
            let golden = HEXLOWER.decode(golden.as_bytes()).unwrap();
            assert_eq!(reply.encode(), golden, "{reply:?}");
            assert_eq!(Reply::decode(&golden.into()), Some(reply));
        }
    }

    fn peer(addresses: &[&str]) -> PeerAddresses {
        let addresses = addresses.iter().map(|text| text.parse().unwrap());
        let addresses: Vec<Multiaddr> = addresses.collect();
        PeerAddresses::new(NodeId::from_bytes([3; 32]), &addresses)
    }

    #[test]
    fn long_lists_of_peers_and_of_addresses_are_refused() {
        let address = peer(&["/ip4/10.0.0.1/tcp/7746"]).addresses.remove(0);
        for (peers, addresses, is_read) in [
            (0, 0, true),
            (PEERS_MAX, PEER_ADDRESSES_MAX, true),
            (PEERS_MAX + 1, 1, false),
            (1, PEER_ADDRESSES_MAX + 1, false),
        ] {
            let addresses = vec![address.clone(); addresses];
            let node = NodeId::from_bytes([3; 32]);
            let reply = Reply::Peers(vec![PeerAddresses { node, addresses }; peers]);
            assert_eq!(Reply::decode(&reply.encode()), is_read.then_some(reply));
        }
    }

    #[test]
    fn the_longest_list_of_peers_fits_into_an_answer() {
        let address = Bytes::from(vec![0; ADDRESS_LEN_MAX]);
        let peer = PeerAddresses {
            node: NodeId::from_bytes([3; 32]),
            addresses: vec![address; PEER_ADDRESSES_MAX],
        };
        let reply = Reply::Peers(vec![peer; PEERS_MAX]);
        assert!(reply.encode().len() <= RESPONSE_LEN_MAX);
    }

    #[test]
    fn only_node_addresses_are_accepted_and_get_the_peer_id() {
        let node = Identity::from_seed([3; 32]).node_id();
        let name = node.peer_id().unwrap();
        let relay = Identity::from_seed([4; 32]).node_id().peer_id().unwrap();
        let circuit = format!("/ip4/10.0.0.1/tcp/1/p2p/{relay}/p2p-circuit");
        let (named, garbage) = (format!("/ip4/10.0.0.1/tcp/1/p2p/{relay}"), &[0xff; 9][..]);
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
        let bytes = Query::Hold {
            cache: CacheId::from_bytes([1; 16]),
            hashes: vec![StorePathHash::from_bytes([2; 20]); 3],
        }
        .encode();
        for len in 0..bytes.len() {
            assert_eq!(Query::decode(&bytes.slice(..len)), None, "{len}");
        }
        for byte in 0..=255 {
            let _ = Query::decode(&Bytes::copy_from_slice(&[byte; 40]));
            let _ = Reply::decode(&Bytes::copy_from_slice(&[byte; 40]));
        }
    }
}
