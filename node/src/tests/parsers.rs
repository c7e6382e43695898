//! Checks the invariants of the fuzz targets with proptest, on well-formed input that is slightly corrupted.

use std::process::Command;
use std::sync::LazyLock;

use attic_p2p::ids::CacheId;
use attic_p2p::wire::DeltaBaseName;
use attic_store::delta::BaseRegion;
use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use crate::api::diagnosis::PathOfferStatus;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::cluster::network::query::{
    NarPartReply, NarPullRequest, PeerQuery, PeerReply, PulledChunk, SignReply,
};
use crate::fuzz;
use crate::http::condition::{RangeSelection, select_range};
use crate::http::host::AllowedHosts;
use crate::nix_store::checks::CheckLevel;
use crate::sys::tls::X509Certificate;

/// Overwrites up to three bytes, and sometimes cuts the end off.
fn damaged(intact: impl Strategy<Value = Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let changes = prop::collection::vec(any::<(Index, u8)>(), 0..4);
    let cut = prop::option::weighted(0.2, any::<Index>());
    (intact, changes, cut).prop_map(|(mut bytes, changes, cut)| {
        for (at, byte) in changes {
            *at.get_mut(&mut bytes) = byte;
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
        }
        bytes
    })
}

fn query() -> impl Strategy<Value = PeerQuery> {
    let parts = any::<([u8; 16], [u8; 20], [u8; 32], u64, String)>();
    (parts, 0..4usize).prop_flat_map(|((cache, hash, nar, number, key), count)| {
        let cache = CacheId::from_bytes(cache);
        let hash = StorePathHash::from_bytes(hash);
        let nar = NarHash::from_bytes(nar);
        prop::sample::select(vec![
            PeerQuery::Paths {
                cache,
                hashes: vec![hash; count],
            },
            PeerQuery::Pull(NarPullRequest {
                cache,
                hash,
                nar,
                from: number,
            }),
            PeerQuery::Store(NixStoreQuery::Nar {
                cache,
                hash,
                nar,
                piece: number,
                check: CheckLevel::Size,
                takes_any_region: false,
                base: None,
            }),
            PeerQuery::Store(NixStoreQuery::Nar {
                cache,
                hash,
                nar,
                piece: number,
                check: CheckLevel::Hash,
                takes_any_region: true,
                base: Some((
                    DeltaBaseName { path: hash, nar },
                    BaseRegion {
                        offset: number,
                        len: count as u32,
                    },
                )),
            }),
            PeerQuery::Store(NixStoreQuery::Explain { cache, hash }),
            PeerQuery::Store(NixStoreQuery::Hash { cache, hash, nar }),
            PeerQuery::Store(NixStoreQuery::Paths {
                cache,
                hashes: vec![hash],
            }),
            PeerQuery::Blob { cache, key },
        ])
    })
}

fn reply() -> impl Strategy<Value = PeerReply> {
    any::<(Vec<u8>, u32, String)>().prop_flat_map(|(bytes, raw_len, text)| {
        let frame = Bytes::from(bytes);
        prop::sample::select(vec![
            PeerReply::Paths(vec![Some(frame.clone()), None]),
            PeerReply::Store(NixStoreReply::Bytes(frame.clone())),
            PeerReply::Store(NixStoreReply::Delta(frame.clone())),
            PeerReply::Store(NixStoreReply::RegionDelta(
                BaseRegion { offset: 1, len: 2 },
                frame.clone(),
            )),
            PeerReply::Store(NixStoreReply::Explanation(PathOfferStatus::UnknownKeys(
                vec![text.clone()],
            ))),
            PeerReply::Sign(SignReply::Refused(text)),
            PeerReply::Pull(NarPartReply::Chunks(vec![PulledChunk { raw_len, frame }])),
        ])
    })
}

/// An empty summary, and a filter of any contents whose lengths fit.
fn filter() -> impl Strategy<Value = Vec<u8>> {
    (any::<u64>(), 0..6u32, 1..5u32, any::<u8>()).prop_map(|(seed, power, segments, slot)| {
        let segment = 1u32 << power;
        let mut bytes = vec![0; 35];
        bytes.extend(seed.to_le_bytes());
        bytes.extend(
            [segment, segment - 1, segments * segment]
                .iter()
                .flat_map(|number| number.to_le_bytes()),
        );
        bytes.extend(vec![slot; ((segments + 2) * segment) as usize]);
        bytes
    })
}

fn head() -> impl Strategy<Value = Vec<u8>> {
    let text = prop_oneof![
        "/main/[0-9a-d]{32}\\.(narinfo|ls)(\\?.{0,9})?",
        "/main/nar/[01][0-9a-d]{51}\\.nar(\\.zst)?(\\?hash=[0-9a-d]{32})?",
        "/main/(log|build-trace-v2)/[0-9a-d]{32}-([a-z.?]|%2[eEfF]|%0a){1,9}\\.drv(/([a-z.]|%2f){1,4}\\.doi)?",
        "/main/realisations/sha256:[0-9a-f]{64}(!|%21)([a-z.]|%2f){1,5}\\.doi",
        "(bytes|BYTES)=[0-9]{0,21}-[0-9]{0,21}",
        "(localhost|127\\.0\\.0\\.1|\\[::1\\])(\\.example)?(:[0-9]{0,5})?",
    ];
    text.prop_map(String::into_bytes)
}

static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let new = "req -x509 -nodes -newkey ed25519 -keyout /dev/null -outform DER -set_serial 1 \
        -subj /CN=a -addext subjectAltName=DNS:*.example,IP:192.0.2.1";
    let made = Command::new("openssl")
        .args(new.split(' '))
        .output()
        .unwrap();
    assert!(X509Certificate::parse(&made.stdout).is_some(), "{made:?}");
    made.stdout
});

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1024) })]

    #[test]
    fn messages_round_trip(query in query(), reply in reply()) {
        prop_assert_eq!(PeerQuery::decode(&query.encode()), Some(query));
        prop_assert_eq!(PeerReply::decode(&reply.encode()), Some(reply));
    }

    #[test]
    fn a_damaged_message_is_refused_or_round_trips(
        query in damaged(query().prop_map(|query| query.encode().to_vec())),
        reply in damaged(reply().prop_map(|reply| reply.encode().to_vec())),
    ) {
        fuzz::member_message(&query);
        fuzz::member_message(&reply);
    }

    #[test]
    fn an_accepted_filter_can_be_searched(bytes in damaged(filter())) {
        fuzz::path_filter(&bytes);
    }

    #[test]
    fn targets_ranges_and_hosts_keep_to_their_shapes(bytes in damaged(head())) {
        fuzz::request_head(&bytes);
    }

    #[test]
    fn a_range_selects_the_bytes_that_it_names(first in 0..20u64, last in 0..20u64, size in 0..20u64) {
        let named: Vec<u64> = (first..=last).filter(|at| *at < size).collect();
        match select_range(Some(format!("bytes={first}-{last}").as_bytes()), None, b"", size) {
            RangeSelection::Partial(part) => prop_assert!(part.eq(named)),
            RangeSelection::Unsatisfiable => prop_assert!(first <= last && named.is_empty()),
            RangeSelection::Full => prop_assert!(first > last),
        }
    }

    #[test]
    fn a_name_that_only_begins_or_ends_like_an_allowed_one_is_refused(
        allowed in "localhost|127\\.0\\.0\\.1|cache\\.example",
        before in "\\.?[g-z]{1,5}\\.?",
        port in "(:[0-9]{1,5})?",
    ) {
        let hosts = AllowedHosts(vec!["cache.example".to_owned()]);
        let allows = |parts: [&str; 3]| hosts.allow(parts.concat().as_bytes());
        prop_assert!(allows(["", &allowed, &port]));
        prop_assert!(!allows([&before, &allowed, &port]));
        prop_assert!(!allows([&allowed, &before, &port]));
    }

    #[test]
    #[ignore = "needs openssl"]
    fn a_damaged_certificate_is_refused_or_has_its_own_key(bytes in damaged(Just(CERTIFICATE.clone()))) {
        fuzz::certificate(&bytes);
    }
}
