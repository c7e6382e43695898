//! Parsers of untrusted HTTP input, exposed for the fuzz targets in `node/fuzz`.
//!
//! Each function panics if an invariant is violated.

use attic_p2p::identity::Identity;
use attic_store::narinfo::Compression;
use attic_store::{CacheName, NarInfo, StoreDir};
use data_encoding::BASE64;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::api::rights::{CacheRights, Rights};
use crate::api::token::{TokenCreate, TokenId, TokenRevoke};
use crate::api::wire::{commit_body, ids_body, parse_commit, parse_ids};
use crate::api::{CachePatch, KeyImport, PinPut, PushPlan, RemoveRequest};
use crate::auth::token::{TokenKeys, issue};
use crate::http::attic;

/// Verifies the input as a token. If it parses as rights, also round-trips a token with them.
pub fn token(bytes: &[u8]) {
    let secret = Zeroizing::new(BASE64.encode(&[7; 32]));
    let keys = TokenKeys::new(&[secret], None, &[]).expect("a secret");
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    assert!(keys.verify(text).is_err(), "nobody signed it");
    let Ok(caches) = serde_json::from_str::<CacheRights>(text) else {
        return;
    };
    let identity = Identity::from_seed([1; 32]);
    let issued = issue(&identity, "fuzz", &caches, (1, u64::MAX >> 12)).expect("a token");
    let read = keys.verify(&issued).expect("a round trip");
    assert_eq!((read.id, &read.caches), (TokenId::of(&issued), &caches));
    for (pattern, _) in caches.entries() {
        let Ok(cache) = pattern.as_str().parse::<CacheName>() else {
            continue;
        };
        let rights = read.caches.of(&cache);
        assert_eq!(rights.and(Rights::ALL), rights);
    }
}

/// Parses an attic upload preamble; an accepted one must round-trip as a narinfo.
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
                let written = commit_body(&commit, lists.iter().flatten()).expect("short enough");
                let (again, lists_again) = parse_commit(&written).expect("a round trip");
                assert_eq!(again.paths.len(), commit.paths.len());
                assert_eq!(lists_again, lists);
            }
        }
        1 => {
            if let Ok(ids) = parse_ids(body) {
                assert_eq!(ids_body(&ids), body);
            }
        }
        2 => json::<PushPlan>(body),
        3 => json::<CachePatch>(body),
        4 => json::<RemoveRequest>(body),
        5 => json::<PinPut>(body),
        6 => json::<TokenCreate>(body),
        7 => json::<TokenRevoke>(body),
        8 => json::<KeyImport>(body),
        _ => attic::parse_bodies(body),
    }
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
