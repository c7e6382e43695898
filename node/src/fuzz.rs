//! Parsers of what clients, members and Nix send, exposed for the fuzz targets in `node/fuzz`.
//!
//! Each function panics if an invariant is violated.

use attic_p2p::identity::Identity;
use attic_store::delta;
use attic_store::narinfo::Compression;
use attic_store::{CacheName, NarInfo, StoreDir};
use bytes::Bytes;
use data_encoding::BASE64;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::rights::{CacheRights, Rights};
use crate::api::token::{TokenCreateRequest, TokenId, TokenRevoke};
use crate::api::wire::{encode_commit, encode_ids, parse_commit, parse_ids};
use crate::api::{CachePatch, KeyImport, PinPut, PlanRequest, RemoveRequest};
use crate::auth::token::{TokenKeys, issue};
use crate::cluster::network::nix_store_query::NixStoreReply;
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::cluster::network::request::{LookUpPaths, PeerRequest};
use crate::http::condition::{RangeSelection, is_etag_listed, select_range};
use crate::http::host::AllowedHosts;
use crate::http::routes::attic;
use crate::http::target::{CacheObject, RequestTarget};
use crate::nix_store::daemon;
use crate::nix_store::filter::{ApproximatePathSet, FilterSummary};
use crate::sys::tls::X509Certificate;

/// Checks that the input is refused as a token. If it parses as rights, a token issued with them must round-trip.
pub fn token(bytes: &[u8]) {
    let mut keys = TokenKeys::default();
    keys.add(&BASE64.encode(&[7; 32]), None, &[])
        .expect("a secret");
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    assert!(keys.verify(text).is_err(), "nobody signed it");
    let Ok(caches) = serde_json::from_str::<CacheRights>(text) else {
        return;
    };
    let identity = Identity::from_seed([1; 32]);
    // The pair has the times of issue and of expiry, in Unix seconds.
    let issued = issue(&identity, "fuzz", &caches, (1, u64::MAX >> 12)).expect("a token");
    let read = keys.verify(&issued).expect("a round trip");
    assert_eq!((read.id, &read.caches), (TokenId::of(&issued), &caches));
    for (pattern, _) in caches.entries() {
        let Ok(cache) = pattern.as_str().parse::<CacheName>() else {
            continue;
        };
        let rights = read.caches.for_cache(&cache);
        assert_eq!(rights.and(Rights::ALL), rights);
    }
}

/// Parses the JSON that precedes a NAR in an upload by attic's client. If accepted, it must round-trip as a narinfo.
pub fn preamble(bytes: &[u8]) {
    let store_dir = StoreDir::default();
    let Some(info) = attic::parse_upload(bytes, &store_dir) else {
        return;
    };
    let narinfo = NarInfo {
        url: "nar/x.nar".to_owned(),
        compression: Compression::None,
        file_hash: None,
        file_size: None,
        info,
    };
    let text = narinfo.print(&store_dir);
    let again = NarInfo::parse(text.as_bytes(), &store_dir).expect("a round trip");
    assert_eq!(
        again.info.fingerprint(&store_dir),
        narinfo.info.fingerprint(&store_dir)
    );
}

/// Parses an API request body; the first byte selects the request type.
pub fn api_body(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else {
        return;
    };
    match kind % 10 {
        0 => {
            if let Ok((commit, lists)) = parse_commit(body) {
                let written = encode_commit(&commit, lists.iter().flatten()).expect("short enough");
                let (again, lists_again) = parse_commit(&written).expect("a round trip");
                assert_eq!(again.paths.len(), commit.paths.len());
                assert_eq!(lists_again, lists);
            }
        }
        1 => {
            if let Ok(ids) = parse_ids(body) {
                assert_eq!(encode_ids(&ids), body);
            }
        }
        2 => json::<PlanRequest>(body),
        3 => json::<CachePatch>(body),
        4 => json::<RemoveRequest>(body),
        5 => json::<PinPut>(body),
        6 => json::<TokenCreateRequest>(body),
        7 => json::<TokenRevoke>(body),
        8 => json::<KeyImport>(body),
        _ => attic::parse_bodies(body),
    }
}

/// Decodes a member's query and reply; an accepted one must round-trip.
pub fn member_message(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    if let Some(query) = PeerQuery::decode(&bytes) {
        assert_eq!(PeerQuery::decode(&query.encode()), Some(query));
    }
    if let Some(reply) = PeerReply::decode(&bytes) {
        assert_eq!(PeerReply::decode(&reply.encode()).as_ref(), Some(&reply));
        if let PeerReply::Peers(peers) = &reply {
            for address in peers.iter().flat_map(|peer| peer.multiaddrs()) {
                assert!(address.to_string().contains("/p2p/"));
            }
        }
        if let PeerReply::Store(NixStoreReply::Delta(bytes)) = &reply {
            // Decoded with any base, a delta must fail or have the stated length.
            let plain = delta::decode(&[7; 1000], bytes, 1000);
            assert!(plain.is_none_or(|plain| plain.len() == 1000));
        }
        LookUpPaths::response(reply);
    }
}

/// Parses a member's filter of the paths in its Nix store, and searches an accepted one.
pub fn path_filter(bytes: &[u8]) {
    let Ok((summary, filter)) = postcard::take_from_bytes::<FilterSummary>(bytes) else {
        return;
    };
    if let Some(set) = ApproximatePathSet::from_peer(summary, Bytes::copy_from_slice(filter)) {
        for key in (0..64).chain([u64::MAX]) {
            set.may_contain(key);
        }
    }
}

/// Parses the input as a request target, and as the value of the headers `Range`, `If-None-Match` and `Host`.
pub fn request_head(bytes: &[u8]) {
    for size in [0, 1, 1000, u64::MAX] {
        if let RangeSelection::Partial(part) = select_range(Some(bytes), None, b"tag", size) {
            assert!(part.start < part.end && part.end <= size);
        }
    }
    let text = String::from_utf8_lossy(bytes);
    if is_etag_listed(bytes, b"tag") {
        assert!(text.contains("tag") || text.contains('*'));
    }
    if AllowedHosts(Vec::new()).allow(bytes) && !text.to_ascii_lowercase().contains("localhost") {
        let is_of_address = |byte: &u8| byte.is_ascii_hexdigit() || b".:[]".contains(byte);
        assert!(bytes.trim_ascii().iter().all(is_of_address));
    }
    if let Some(RequestTarget { cache, object }) = RequestTarget::parse(&text) {
        assert!(!cache.contains('/'));
        if let Some(CacheObject::Blob(key)) = object {
            assert!(key.text.bytes().all(|byte| byte.is_ascii_graphic()));
            let mut parts = key.text.split('/');
            assert!(parts.all(|part| !matches!(part, "" | "." | "..")));
        }
    }
}

/// Parses a server's certificate; its key must be a part of it.
pub fn certificate(bytes: &[u8]) {
    if let Some(certificate) = X509Certificate::parse(bytes) {
        let key: &[u8] = &certificate.public_key;
        assert!(bytes.windows(key.len()).any(|part| part == key));
    }
}

/// Feeds the input to the client of the Nix daemon's protocol, as everything that the daemon sends.
pub fn daemon_replies(bytes: &[u8]) {
    drop(daemon::replay(bytes));
}

/// A parsed value must round-trip.
fn json<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Ok(read) = serde_json::from_slice::<T>(body) else {
        return;
    };
    let written = serde_json::to_vec(&read).expect("plain data");
    let again: T = serde_json::from_slice(&written).expect("a round trip");
    assert_eq!(serde_json::to_vec(&again).expect("plain data"), written);
}
