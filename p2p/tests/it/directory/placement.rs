//! Tests which members are chosen to keep the copies of a pushed path.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::copies::{
    CacheMembers, KeepReply, LocalNodeState, PromiseSearch, RemoteCopyStatus, SearchGoal,
};
use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    CopyPolicy, MemberAbilities, MemberPresence, OriginalPush, PromiseRecord, Record, VersionTag,
};

use super::{CLUSTER, DirectoryFixture, fold};
use crate::cluster::{TestLogWriter, node, path_hash, tag};

#[test]
fn the_pushes_of_one_day_go_to_one_member() {
    let mut office = PlacementFixture::new();
    let requested: BTreeSet<NodeId> = (0..24)
        .flat_map(|hour| office.push(hour, SearchGoal::Repair).next_members())
        .collect();
    assert_eq!(requested.len(), 1);
}

#[test]
fn the_load_evens_out_over_weeks() {
    let mut office = PlacementFixture::new();
    let mut days = BTreeMap::<NodeId, u32>::new();
    for day in 0..84 {
        for member in office.push(24 * day, SearchGoal::Repair).next_members() {
            *days.entry(member).or_default() += 1;
        }
    }
    assert_eq!(days.len(), 4);
    assert!(
        days.values().all(|days| (11..=31).contains(days)),
        "{days:?}"
    );
}

#[test]
fn a_member_that_keeps_all_is_chosen_first_and_its_copy_counts() {
    let mut office = PlacementFixture::new();
    office.admit(9, Scopes::all(), CopyPolicy::All);
    for day in 0..10 {
        let mut search = office.push(24 * day, SearchGoal::Repair);
        assert_eq!(
            request_from_all(&mut search, KeepReply::Promised),
            [node(9)]
        );
        assert!(search.is_complete());
        for goal in [SearchGoal::Evict, SearchGoal::Leave] {
            assert_eq!(office.push(24 * day, goal).next_members(), [node(9)]);
        }
    }
}

#[test]
fn a_member_that_keeps_its_own_is_never_chosen() {
    let mut office = PlacementFixture::new();
    office.admit(9, Scopes::all(), CopyPolicy::Own);
    for goal in [SearchGoal::Repair, SearchGoal::Evict, SearchGoal::Leave] {
        let requested = request_from_all(&mut office.push(0, goal), KeepReply::NoCapacity);
        assert_eq!(requested.len(), 4);
        assert!(!requested.contains(&node(9)), "{goal:?}");
    }
}

#[test]
fn a_writer_does_not_evict_on_the_word_of_a_reader_that_keeps_all() {
    let mut office = PlacementFixture::new();
    office.admit(9, Scopes::read_all(), CopyPolicy::All);
    for (writers_reply, may_evict) in [(KeepReply::Promised, true), (KeepReply::NoCapacity, false)]
    {
        let mut search = office.push(0, SearchGoal::Evict);
        assert_eq!(search.next_members(), [node(9)]);
        search.record_reply(node(9), KeepReply::Promised);
        request_from_all(&mut search, writers_reply);
        assert_eq!(search.successor().is_some(), may_evict);
        assert_eq!(search.is_missing_writer(), !may_evict);
    }
}

#[test]
fn a_pusher_prefers_near_members_after_those_that_keep_all() {
    let mut office = PlacementFixture::new();
    office.admit(9, Scopes::all(), CopyPolicy::All);
    office.tiers = [2, 3, 9].map(|far| (node(far), SourceTier::Wan)).into();
    office.tiers.insert(node(4), SourceTier::Site);
    for day in 0..10 {
        let requested = request_from_all(
            &mut office.push(24 * day, SearchGoal::Repair),
            KeepReply::NoCapacity,
        );
        assert_eq!(requested[..3], [9, 5, 4].map(node));
    }
}

#[test]
fn a_later_repair_ignores_distances() {
    let mut one_site = PlacementFixture::new();
    let mut two_sites = PlacementFixture::new();
    two_sites.tiers = [2, 3, 4].map(|far| (node(far), SourceTier::Site)).into();
    two_sites.delay = 3600;
    for day in 0..10 {
        assert_eq!(
            two_sites.push(24 * day, SearchGoal::Repair).next_members(),
            one_site.push(24 * day, SearchGoal::Repair).next_members()
        );
    }
}

#[test]
fn a_paused_member_is_chosen_last_unless_it_keeps_all() {
    let mut office = PlacementFixture::new();
    office.admit_with_pause(8, Scopes::all(), CopyPolicy::All, true);
    office.admit_with_pause(9, Scopes::all(), CopyPolicy::Some, true);
    office.tiers.insert(node(2), SourceTier::Wan);
    for goal in [SearchGoal::Repair, SearchGoal::Evict, SearchGoal::Leave] {
        let requested = request_from_all(&mut office.push(0, goal), KeepReply::NoCapacity);
        assert_eq!([requested[0], requested[5]], [8, 9].map(node), "{goal:?}");
    }
}

#[test]
fn a_member_with_capacity_keeps_its_copy_until_the_others_have_all() {
    let mut office = PlacementFixture::new();
    for (goal, copies, may_withdraw) in [
        (SearchGoal::Evict, 1, true),
        (SearchGoal::Yield, 1, false),
        (SearchGoal::Yield, 2, true),
    ] {
        let mut search = office.push(0, goal);
        for _ in 0..copies {
            search.record_reply(search.next_members()[0], KeepReply::Promised);
        }
        request_from_all(&mut search, KeepReply::NoCapacity);
        let successor = search.successor_of_handover();
        assert_eq!(successor.is_some(), may_withdraw, "{goal:?}, {copies}");
    }
}

#[test]
fn where_a_member_keeps_all_only_its_promise_brings_a_path_to_the_team() {
    use RemoteCopyStatus::{NotOnServer, OnlyHere, WithTeam};
    let elsewhere = Scopes::new(vec!["other".parse().unwrap()], Vec::new()).unwrap();
    // This node's policy, the rights of a member that keeps all, and who has promised the path.
    for (policy, server, promiser, expected) in [
        (CopyPolicy::Some, Scopes::all(), 1, OnlyHere),
        (CopyPolicy::Some, Scopes::all(), 7, NotOnServer),
        (CopyPolicy::Some, Scopes::all(), 9, WithTeam),
        (CopyPolicy::Some, Scopes::read_all(), 7, NotOnServer),
        (CopyPolicy::Some, Scopes::read_all(), 9, WithTeam),
        (CopyPolicy::Some, elsewhere, 7, WithTeam),
        (CopyPolicy::All, Scopes::all(), 1, OnlyHere),
        (CopyPolicy::All, Scopes::all(), 7, WithTeam),
    ] {
        let mut office = PlacementFixture::new();
        office.push(0, SearchGoal::Repair);
        let cache = CLUSTER.cache();
        let hash = path_hash(1);
        for (number, scopes, policy) in [
            (7, Scopes::all(), CopyPolicy::Some),
            (9, server, CopyPolicy::All),
        ] {
            let mut member = office.admit_with_pause(number, scopes, policy, false);
            if number == promiser {
                let versions = vec![VersionTag::new(&hash, tag(1))];
                let promise = Record::Promise(PromiseRecord { cache, versions });
                office.fold.apply(&member.append(&[promise])).unwrap();
            }
        }
        let viewpoint = LocalNodeState {
            me: node(1),
            connected: Vec::new(),
            tiers: BTreeMap::new(),
            replicas: 2,
            policy,
            has_bucket: false,
            now: MIDNIGHT,
        };
        let directory = &office.fold.directory;
        let found = CacheMembers::new(directory, cache, viewpoint).copy_status(directory, hash);
        assert_eq!(found, expected, "{policy:?}, promised by {promiser}");
    }
}

#[test]
fn a_member_without_a_heartbeat_raises_the_target_only_while_it_is_connected() {
    let mut pusher = CLUSTER.writer(1);
    pusher.append(&[CLUSTER.config(1)]);
    let fold = fold(&[&pusher, &CLUSTER.writer(2)]);
    for (connected, expected) in [(vec![node(2)], 2), (Vec::new(), 1)] {
        let viewpoint = LocalNodeState {
            me: node(1),
            connected,
            tiers: BTreeMap::new(),
            replicas: 2,
            policy: CopyPolicy::Some,
            has_bucket: false,
            now: MIDNIGHT,
        };
        let members = CacheMembers::new(&fold.directory, CLUSTER.cache(), viewpoint);
        assert_eq!(members.target_copies(), expected);
    }
}

/// A pusher and four more writers, all connected.
struct PlacementFixture {
    fold: DirectoryFixture,
    pusher: TestLogWriter,
    others: Vec<NodeId>,
    tiers: BTreeMap<NodeId, SourceTier>,
    /// Seconds between a push and its search.
    delay: u64,
    paths: u32,
}

impl PlacementFixture {
    fn new() -> PlacementFixture {
        let mut pusher = CLUSTER.writer(1);
        pusher.append(&[CLUSTER.config(1)]);
        let mut office = PlacementFixture {
            fold: fold(&[&pusher]),
            pusher,
            others: Vec::new(),
            tiers: BTreeMap::new(),
            delay: 0,
            paths: 0,
        };
        for number in 2..=5 {
            office.admit(number, Scopes::all(), CopyPolicy::Some);
        }
        office
    }

    fn admit(&mut self, number: u8, scopes: Scopes, policy: CopyPolicy) {
        self.admit_with_pause(number, scopes, policy, false);
    }

    fn admit_with_pause(
        &mut self,
        number: u8,
        scopes: Scopes,
        policy: CopyPolicy,
        is_paused: bool,
    ) -> TestLogWriter {
        let presence = MemberPresence {
            at: MIDNIGHT,
            is_temporary: false,
            abilities: MemberAbilities::CURRENT,
            policy,
            is_paused,
            is_spared_as_relay: false,
            is_wireless: false,
        };
        let records = [
            Record::Member(CLUSTER.certificate(number, scopes)),
            Record::Presence(presence),
        ];
        let mut member = CLUSTER.newcomer(number);
        self.fold.apply(&member.append(&records)).unwrap();
        self.others.push(node(number));
        member
    }

    /// Pushes a new path, and begins the pusher's search.
    fn push(&mut self, hour: u64, goal: SearchGoal) -> PromiseSearch {
        self.paths += 1;
        let cache = CLUSTER.cache();
        let hash = path_hash(self.paths);
        let nar = tag(self.paths);
        let now = UnixTime(MIDNIGHT.0 + 3600 * hour);
        let mut record = CLUSTER.path(self.paths);
        record.origin = OriginalPush::Push(now);
        let versions = vec![VersionTag::new(&hash, nar)];
        let records = [
            Record::Path(record),
            Record::Promise(PromiseRecord { cache, versions }),
        ];
        self.fold.apply(&self.pusher.append(&records)).unwrap();

        let viewpoint = LocalNodeState {
            me: node(1),
            connected: self.others.clone(),
            tiers: self.tiers.clone(),
            replicas: 2,
            policy: CopyPolicy::Some,
            has_bucket: false,
            now: UnixTime(now.0 + self.delay),
        };
        let DirectoryFixture { directory, log } = &self.fold;
        let cache_members = CacheMembers::new(directory, cache, viewpoint);
        let copies = cache_members.copies(directory, hash, nar);
        cache_members.start_search(directory, log, &copies, goal)
    }
}

/// Ends a search in which all give the same answer, and returns those who were asked.
fn request_from_all(search: &mut PromiseSearch, reply: KeepReply) -> Vec<NodeId> {
    let mut requested = Vec::new();
    while let Some(&member) = search.next_members().first() {
        search.record_reply(member, reply);
        requested.push(member);
    }
    requested
}

const MIDNIGHT: UnixTime = UnixTime(20_834 * 86_400);
