//! Tests of the decision which paths a push sends.

use attic_node_core::api::PushPlanReply;
use attic_store::signature::SecretKey;
use attic_store::store_path::StoreDir;

use super::{DecisionTally, PlannedPushPath, SendDecision, decide};
use crate::fixtures;
use crate::nix::{Closure, LocalPath};

fn path(number: u64) -> LocalPath {
    LocalPath::new(
        fixtures::info(number, 1000 + number, &[]),
        "/nonexistent".into(),
    )
}

fn signed(number: u64, key: &SecretKey, message: Option<&[u8]>) -> LocalPath {
    let mut path = path(number);
    let fingerprint = path.info.fingerprint(&StoreDir::default());
    path.info
        .add_signature(key.sign(message.unwrap_or(fingerprint.as_ref())));
    path
}

fn session(missing: &[u64], keys: &[&SecretKey]) -> PushPlanReply {
    PushPlanReply {
        quarantined_by_pusher: Default::default(),
        old_public_keys: Vec::new(),
        ended_keys: Vec::new(),
        is_private: false,
        wait_because: None,
        lacks_signer: false,
        only_here: Vec::new(),
        not_on_server: Vec::new(),
        logs_stay_local: false,
        session: None,
        missing: missing.iter().map(|n| *fixtures::path(*n).hash()).collect(),
        removed: Vec::new(),
        quarantined: Vec::new(),
        quarantined_at: Default::default(),
        quarantined_contents: Default::default(),
        published: Vec::new(),
        in_cluster: Vec::new(),
        untold: Vec::new(),
        skip_signed_by: keys.iter().map(|key| key.public().to_string()).collect(),
        upstream_key_names: Vec::new(),
        public_upstream_keys: Vec::new(),
        cache_everything: false,
        store_dir: "/nix/store".into(),
        public_key: "main:x".into(),
        chunker_version: 1,
        body_max: 1 << 20,
        requests_max: 1,
        nar_size_max: 1100,
        room: None,
        full_because: None,
        quota_left: None,
        check_private: false,
    }
}

fn plan(
    paths: &[LocalPath],
    session: &PushPlanReply,
    ignore_upstream: bool,
) -> Vec<PlannedPushPath> {
    let closure = Closure::new(StoreDir::default(), paths.to_vec());
    decide(closure, session, ignore_upstream)
}

fn decisions(
    paths: &[LocalPath],
    session: &PushPlanReply,
    ignore_upstream: bool,
) -> Vec<SendDecision> {
    let plan = plan(paths, session, ignore_upstream);
    plan.into_iter().map(|planned| planned.decision).collect()
}

const SEND: SendDecision = SendDecision::Send { unproven: None };

/// A signature counts when the key made it, not when it bears the key's name.
#[test]
fn only_a_signature_that_verifies_is_upstream() {
    let upstream = SecretKey::generate("cache.nixos.org-1", [1; 32]).unwrap();
    let impostor = SecretKey::generate("cache.nixos.org-1", [2; 32]).unwrap();
    let stranger = SecretKey::generate("stranger", [3; 32]).unwrap();
    let session = session(&[1, 2, 3, 4, 5], &[&upstream]);
    let paths = [
        signed(1, &upstream, None),
        signed(2, &impostor, None),
        signed(3, &upstream, Some(b"another path")),
        signed(4, &stranger, None),
        path(5),
    ];
    let name = || "cache.nixos.org-1".to_owned();
    let unproven = || SendDecision::Send {
        unproven: Some(name()),
    };
    let upstream = SendDecision::Upstream { key: name() };
    let expected = [upstream, unproven(), unproven(), SEND, SEND];
    assert_eq!(decisions(&paths, &session, false), expected);
    let expected = [SEND, unproven(), unproven(), SEND, SEND];
    assert_eq!(decisions(&paths, &session, true), expected);
    let sent = plan(&paths, &session, true).into_iter();
    let signatures = sent.map(|planned| planned.path.info.signatures.len());
    assert_eq!(signatures.collect::<Vec<_>>(), [1, 0, 0, 1, 0]);
}

/// Attic knows upstream keys by their names alone.
#[test]
fn upstream_key_names_match_without_a_public_key() {
    let named = SecretKey::generate("named", [1; 32]).unwrap();
    let key = "named".to_owned();
    let mut session = session(&[1, 2], &[]);
    session.upstream_key_names = vec![key.clone()];
    let paths = [signed(1, &named, None), path(2)];
    let upstream = SendDecision::Upstream { key };
    assert_eq!(decisions(&paths, &session, false), [upstream, SEND]);
    assert_eq!(decisions(&paths, &session, true), [SEND, SEND]);
}

#[test]
fn cache_everything_overrules_the_keys() {
    let upstream = SecretKey::generate("up", [1; 32]).unwrap();
    let mut session = session(&[1], &[&upstream]);
    session.cache_everything = true;
    let paths = [signed(1, &upstream, None)];
    assert_eq!(decisions(&paths, &session, false), [SEND]);
}

#[test]
fn a_key_that_cannot_be_read_filters_nothing() {
    let mut session = session(&[1], &[]);
    session.skip_signed_by = vec!["nonsense".into()];
    assert_eq!(decisions(&[path(1)], &session, false), [SEND]);
}

#[test]
fn every_path_gets_a_decision_and_is_counted() {
    let upstream = SecretKey::generate("up", [1; 32]).unwrap();
    let session = session(&[2, 3, 200, 201], &[&upstream]);
    let mut paths = [1, 2, 3, 200, 100].map(path);
    paths[2] = signed(3, &upstream, None);
    let plan = plan(&paths, &session, false);
    let expected = DecisionTally {
        send: 1,
        cached: 2,
        upstream: 1,
        too_large: 1,
    };
    assert_eq!(DecisionTally::from_plan(&plan), expected);
    assert_eq!(
        plan[3].decision,
        SendDecision::TooLarge { nar_size_max: 1100 }
    );
}

#[test]
fn a_nar_that_does_not_fit_below_the_size_cap_is_not_sent() {
    let mut session = session(&[50, 51, 101], &[]);
    session.room = Some(1050);
    let expected = [
        SEND,
        SendDecision::OverSizeCap {
            capacity: 1050,
            because: None,
        },
        SendDecision::TooLarge { nar_size_max: 1100 },
        SendDecision::Cached,
    ];
    let paths = [50, 51, 101, 99].map(path);
    assert_eq!(decisions(&paths, &session, false), expected);
}
