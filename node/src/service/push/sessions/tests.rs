use attic_store::{Store, StoreOptions};

use super::*;
use crate::api::rights::CacheRights;
use crate::api::token::TokenId;
use crate::auth::token::AuthToken;

/// Sessions that end after a minute, with a store for their leases.
struct SessionsFixture {
    sessions: PushSessionTable,
    store: Store,
    start: Instant,
    _tmp: tempfile::TempDir,
}

impl SessionsFixture {
    fn new(max: usize) -> Self {
        let tmp = tempfile::tempdir().unwrap();
        Self {
            sessions: PushSessionTable::new(max, Duration::from_secs(60)),
            store: Store::open(tmp.path(), StoreOptions::default()).unwrap(),
            start: Instant::now(),
            _tmp: tmp,
        }
    }

    fn open_as(&self, by: &Caller, seconds: u64) -> Result<(String, Arc<Session>), SessionError> {
        let cache = "main".parse().unwrap();
        let lease = self.store.lease();
        self.sessions.open(by, cache, lease, self.at(seconds))
    }

    fn open(&self, seconds: u64) -> String {
        self.open_as(&Caller::Admin, seconds).unwrap().0
    }

    fn find(&self, id: &str, seconds: u64) -> Result<Arc<Session>, SessionError> {
        self.sessions.find(id, self.at(seconds))
    }

    fn at(&self, seconds: u64) -> Instant {
        self.start + Duration::from_secs(seconds)
    }
}

#[test]
fn sessions_end_when_unused_and_not_while_in_use() {
    let fixture @ SessionsFixture { sessions, .. } = &SessionsFixture::new(10);
    let first = fixture.open(0);
    let second = fixture.open(0);
    let in_use = fixture.find(&second, 1).unwrap();
    assert_eq!(sessions.expire(fixture.at(59)), 0);
    assert_eq!(sessions.expire(fixture.at(500)), 1);
    assert_eq!(fixture.find(&first, 500).err(), Some(SessionError::Unknown));
    drop(in_use);
    assert_eq!(sessions.expire(fixture.at(500)), 1);
    assert_eq!(sessions.len(), 0);
}

#[test]
fn at_the_limit_an_idle_session_ends() {
    let fixture @ SessionsFixture { sessions, .. } = &SessionsFixture::new(2);
    let first = fixture.open(0);
    let second = fixture.open(1);
    fixture.find(&first, 2).unwrap();
    let third = fixture.open_as(&Caller::Admin, 3);
    assert_eq!(third.err(), Some(SessionError::Busy(2)), "both are in use");
    let third = fixture.open(61);
    assert_eq!(sessions.len(), 2);
    assert_eq!(fixture.find(&second, 61).err(), Some(SessionError::Unknown));
    sessions.close(&first).unwrap();
    sessions.close(&third).unwrap();
    assert_eq!(sessions.close(&third), Err(SessionError::Unknown));
}

#[test]
fn a_session_that_is_out_of_space_yields_when_idle() {
    let fixture @ SessionsFixture { sessions, .. } = &SessionsFixture::new(2);
    let out_of_space = fixture.open(0);
    let fed = fixture.open(0);
    let in_use = fixture.find(&out_of_space, 1).unwrap();
    in_use.mark_out_of_space();
    assert_eq!(
        sessions.evict_idle(fixture.at(1)),
        0,
        "it may be committing"
    );
    drop(in_use);
    assert_eq!(sessions.expire(fixture.at(1)), 0, "nobody needs its space");
    assert_eq!(sessions.evict_idle(fixture.at(1)), 1);
    assert!(fixture.find(&out_of_space, 1).is_err());
    assert!(fixture.find(&fed, 1).is_ok());
}

#[test]
fn uploads_are_remembered_with_their_length() {
    let fixture = SessionsFixture::new(2);
    let (_, session) = fixture.open_as(&Caller::Admin, 0).unwrap();
    let chunk = ChunkId::of(b"x");
    assert_eq!(session.uploaded_len(&chunk), None);
    session.record_upload(&chunk, 7).unwrap();
    assert_eq!(session.uploaded_len(&chunk), Some(7));
}

#[test]
fn sent_chunks_and_proofs_both_prove_possession() {
    let fixture = SessionsFixture::new(2);
    let (_, session) = fixture.open_as(&Caller::Admin, 0).unwrap();
    let [sent, proven, neither] = [b"a", b"b", b"c"].map(|plain| ChunkId::of(plain));
    session.record_upload(&sent, 7).unwrap();
    assert!(session.record_proof(&proven));
    let shown = [sent, proven, neither].map(|id| session.has_proven(&id));
    assert_eq!(shown, [true, true, false]);
    assert_eq!(session.uploaded_len(&proven), None, "it was not sent");
}

#[test]
fn lists_grow_in_parts_and_are_bounded() {
    let fixture = SessionsFixture::new(2);
    let (_, session) = fixture.open_as(&Caller::Admin, 0).unwrap();
    let path = StorePathHash::from_bytes([1; 20]);
    let ids: Vec<_> = (0..10u8).map(|n| ChunkId::of(&[n])).collect();
    assert_eq!(session.listed_chunks(&path, 1), None);
    assert_eq!(
        session.set_chunk_list(path, 1, &ids),
        Err(SessionError::Gap(0))
    );
    session.set_chunk_list(path, 0, &ids[..4]).unwrap();
    for _ in 0..2 {
        session.set_chunk_list(path, 4, &ids[4..]).unwrap();
    }
    assert_eq!(session.listed_chunks(&path, 10), Some(ids.clone()));
    assert_eq!(session.listed_chunks(&path, 11), None);
    let many = vec![ids[0]; LISTED_MAX];
    let other = StorePathHash::from_bytes([2; 20]);
    assert_eq!(
        session.set_chunk_list(other, 0, &many),
        Err(SessionError::ListsFull)
    );
    session.remove_chunk_list(&path);
    session.set_chunk_list(other, 0, &many).unwrap();
}

/// A fresh token for `subject`.
fn holder(subject: &str) -> Caller {
    let text = HEXLOWER.encode(&random::<8>());
    Caller::Token(Box::new(AuthToken {
        id: TokenId::of(&text),
        text: text.as_str().into(),
        subject: Some(subject.to_owned()),
        issued_at: None,
        expires_at: None,
        caches: CacheRights::default(),
        issuer: TokenIssuer::Configured(0),
        parent: None,
    }))
}

/// One token must not be able to take all sessions.
#[test]
fn there_are_sessions_left_for_others() {
    let fixture = SessionsFixture::new(100);
    let open = |caller: &Caller| fixture.open_as(caller, 0).is_ok();
    let take = |subject: &str| (0..100).filter(|_| open(&holder(subject))).count();
    assert_eq!(take("one"), 51);
    assert_eq!(take("two"), 25);
    assert_eq!(take("one"), 0);
    assert!(open(&Caller::Admin) && open(&holder("three")));
}

/// One token must not be able to fill memory with lists of nonexistent chunks.
#[test]
fn chunk_ids_are_bounded_and_leave_capacity_for_other_clients() {
    let fixture @ SessionsFixture { sessions, .. } = &SessionsFixture::new(100);
    let open = |subject| fixture.open_as(&holder(subject), 0).unwrap();
    let path = StorePathHash::from_bytes([1; 20]);
    let ids = [ChunkId::of(b"x"); 10];
    let (id, first) = open("one");
    let (_, second) = open("one");
    let (_, other) = open("two");
    first.usage.reserve(IDS_MAX / 2 - 20).unwrap();
    first.set_chunk_list(path, 0, &ids).unwrap();
    second.record_upload(&ids[0], 1).unwrap();
    assert!(second.record_proof(&ids[0]) && second.record_proof(&ids[0]));
    assert_eq!(
        second.set_chunk_list(path, 0, &ids),
        Err(SessionError::TooManyIds)
    );
    second.set_chunk_list(path, 0, &ids[..8]).unwrap();
    assert_eq!(
        second.record_upload(&ChunkId::of(b"y"), 1),
        Err(SessionError::TooManyIds)
    );
    assert!(!second.record_proof(&ChunkId::of(b"y")));
    second.record_upload(&ids[0], 2).unwrap();
    other.set_chunk_list(path, 0, &ids).unwrap();

    // A closed session counts until its last request ends.
    sessions.close(&id).unwrap();
    assert_eq!(
        second.set_chunk_list(path, 0, &ids),
        Err(SessionError::TooManyIds)
    );
    first.usage.release(IDS_MAX / 2 - 20);
    drop(first);
    assert_eq!(sessions.ids.load(Ordering::Relaxed), 20);
    drop((second, other));
    assert_eq!(sessions.expire(fixture.at(3600)), 2);
    assert_eq!(sessions.ids.load(Ordering::Relaxed), 0);
}
