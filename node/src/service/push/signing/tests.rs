use attic_store::{FileHash, NarHash, SecretKey, StorePathHash};
use tokio::sync::watch;

use super::*;
use crate::api::CachePatch;
use crate::api::token::TokenId;
use crate::caches::CacheRegistry;
use crate::cluster::requests::remote_signing::RemoteSigningState;
use crate::config::data_dir::DataDir;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn path(number: u8) -> StorePath {
    StorePath::new(StorePathHash::from_bytes([number; 20]), "file").unwrap()
}

fn info(number: u8, references: &[u8]) -> PathInfo {
    PathInfo {
        references: references.iter().copied().map(path).collect(),
        ..PathInfo::new(path(number), NarHash::from_bytes([number; 32]), 1000)
    }
}

fn token(issuer: TokenIssuer, caches: &str) -> AuthToken {
    AuthToken {
        id: TokenId::from_bytes([0; 16]),
        text: "text".into(),
        subject: None,
        issued_at: None,
        expires_at: None,
        caches: serde_json::from_str(caches).unwrap(),
        issuer,
        parent: None,
    }
}

#[test]
fn a_nar_is_lent_to_one_node_for_as_long_as_any_path_needs_it() {
    let signings = RemoteSigningState::default();
    let one = node(1);
    let two = node(2);
    let nar = NarHash::from_bytes([3; 32]);
    let other = NarHash::from_bytes([4; 32]);
    let first = signings.grant(one, nar);
    let second = signings.grant(one, nar);
    assert!(signings.is_granted(one, &nar));
    assert!(!signings.is_granted(two, &nar) && !signings.is_granted(one, &other));
    drop(first);
    assert!(signings.is_granted(one, &nar));
    drop(second);
    assert!(!signings.is_granted(one, &nar));
    assert!(signings.granted().is_empty());
}

/// Regression: the job's entry stayed and reported `Working` forever.
#[tokio::test]
async fn work_that_panics_has_failed_and_can_be_requested_again() {
    let signings = RemoteSigningState::default();
    let key = (node(1), [2; 32]);
    let (done, job) = watch::channel(SignReply::Working);
    signings.tasks().insert(key, job.clone());
    signings.run(key, done, || panic!("on purpose")).await;
    assert!(matches!(*job.borrow(), SignReply::Failed(_)));
    assert!(signings.tasks().is_empty());
}

#[test]
fn a_narrow_token_has_only_writer_rights_on_one_cache() {
    let main: CacheName = "main".parse().unwrap();
    let rows = [
        (r#"{"main":{"w":1}}"#, true),
        (r#"{"main":{"r":1,"w":1,"d":1}}"#, true),
        (r#"{"main":{"w":1},"other":{"r":0}}"#, true),
        (r#"{"main":{"w":1},"other":{"r":1}}"#, false),
        (r#"{"main":{"w":1},"*":{"r":1}}"#, false),
        (r#"{"mai*":{"w":1}}"#, false),
        (r#"{"main":{"w":1,"cc":1}}"#, false),
        (r#"{"main":{"w":1,"cr":1}}"#, false),
        (r#"{"main":{"w":1,"cq":1}}"#, false),
        (r#"{"main":{"w":1,"cd":1}}"#, false),
    ];
    for (rights, expected) in rows {
        let given = serde_json::from_str(rights).unwrap();
        assert_eq!(grants_only_writing(&given, &main), expected, "{rights}");
    }
}

/// Regression: every writer received the token, whatever its scope.
#[test]
fn a_token_is_shown_to_its_issuer_first_and_to_others_if_it_gives_them_nothing() {
    let main: CacheName = "main".parse().unwrap();
    let [one, two, three, other] = [1, 2, 3, 4].map(node);
    let narrow = r#"{"main":{"w":1}}"#;
    let wide = r#"{"*":{"w":1}}"#;
    let rows = [
        (TokenIssuer::Node(two), narrow, vec![two, one, three]),
        (TokenIssuer::Node(two), wide, vec![two]),
        (TokenIssuer::Node(other), narrow, vec![one, two, three]),
        (TokenIssuer::Node(other), wide, Vec::new()),
        (TokenIssuer::Configured(0), narrow, vec![one, two, three]),
        (TokenIssuer::Configured(0), wide, Vec::new()),
    ];
    for (issuer, rights, expected) in rows {
        let shown = shown_to(&token(issuer, rights), &main, vec![one, two, three]);
        assert_eq!(shown, expected, "{issuer:?} {rights}");
    }
}

#[test]
fn paths_come_after_those_that_they_refer_to() {
    let check = |infos: Vec<PathInfo>, expected: &[&[usize]]| {
        let mut left: Vec<PathWithPosition> = infos.into_iter().enumerate().collect();
        let mut turns: Vec<Vec<usize>> = Vec::new();
        while !left.is_empty() {
            let (now, later) = split_off_ready(left);
            turns.push(now.iter().map(|(index, _)| *index).collect());
            left = later;
        }
        assert_eq!(turns, expected);
    };
    check(Vec::new(), &[]);
    // A self-reference and a reference outside the batch.
    check(vec![info(1, &[1, 9]), info(2, &[])], &[&[0, 1]]);
    let chain = vec![info(3, &[2, 1]), info(1, &[]), info(2, &[1])];
    check(chain, &[&[1], &[2], &[0]]);
    let circle = vec![info(1, &[2]), info(2, &[1]), info(3, &[])];
    check(circle, &[&[2], &[0, 1]]);
}

/// Otherwise a signer could reply with the hash of another cache's NAR and get it served.
#[test]
fn a_signed_reply_must_match_the_request_and_the_cache_key() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::new(dir.path());
    data.create().unwrap();
    let caches = CacheRegistry::load(data).unwrap();
    let name = "main".parse().unwrap();
    let cache = caches.create(&name, &CachePatch::default(), None).unwrap();
    let own = cache.secret.clone().unwrap();
    let foreign = SecretKey::generate("main-1", [7; 32]).unwrap();

    let sent = info(1, &[2]);
    let accept = |info: &PathInfo, key: Option<&SecretKey>| {
        let mut info = info.clone();
        let fingerprint = info.fingerprint(&cache.settings.store_dir);
        if let Some(key) = key {
            info.add_signature(key.sign(fingerprint.as_ref()));
        }
        let record = PathRecord {
            cache: CacheId::from_bytes([1; 16]),
            info,
            file_hash: FileHash::from_bytes([2; 32]),
            file_size: 500,
            manifest: ManifestId::from_bytes([3; 32]),
            used_at: UnixTime(0),
            renews: Vec::new(),
            origin: Default::default(),
            seen_quarantine: None,
            pushers: Default::default(),
        };
        verify_signed_record(&cache, &sent, &record.to_message().unwrap())
    };
    let taken = accept(&sent, Some(&own)).expect("it is what was asked for");
    assert_eq!((&taken.path, taken.signatures.len()), (&sent.path, 1));

    assert_eq!(accept(&sent, None), None, "not signed");
    assert_eq!(accept(&sent, Some(&foreign)), None, "another key");
    let other_nar = PathInfo {
        nar_hash: NarHash::from_bytes([9; 32]),
        ..sent.clone()
    };
    assert_eq!(accept(&other_nar, Some(&own)), None, "another NAR");
    let other_references = info(1, &[]);
    assert_eq!(accept(&other_references, Some(&own)), None, "references");
    assert_eq!(accept(&info(3, &[2]), Some(&own)), None, "another path");
    assert_eq!(verify_signed_record(&cache, &sent, b"no record"), None);
}
