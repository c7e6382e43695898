//! Simulates administrators that change rights, keys and each other while the cluster is partitioned.
//!
//! Logs, checkpoints, the directory, the merging of configurations and the steps of the key's handover
//! are the node's real code. Members exchange whole logs instead of gossiping, and grants are left out.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::membership::Role;
use attic_p2p::membership::rights::{ClusterKeyAction, MemberRights};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CacheConfig, PathRemovalRecord, Record, RemovalReason};
use attic_p2p::signed::Signed;
use attic_store::{SecretKey, StorePathHash};

use crate::admins::member::SimulatedMember;
use crate::credentials::ClusterCredentials;
use crate::seed::TestRng;

mod member;

/// A deliberate bug, which some seed must expose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The configuration of the highest rank simply wins.
    NeverMerges,
    /// A removed administrator deletes the cluster key at once.
    ReleasesUnasked,
}

/// Runs one schedule, heals the cluster, and returns the invariants that do not hold.
pub fn run(seed: u64, mutant: Option<Mutant>) -> Vec<&'static str> {
    let mut world = AdminSimulation::new(seed, mutant);
    for step in 0..STEPS {
        world.step(step);
    }
    world.sides = [0; MEMBERS];
    let has_settled = (0..ROUNDS_MAX).any(|_| !world.sync_all());
    let checks = [("publishing stops", has_settled)]
        .into_iter()
        .chain(world.check_invariants());
    checks
        .filter_map(|(invariant, is_satisfied)| (!is_satisfied).then_some(invariant))
        .collect()
}

struct AdminSimulation {
    random: TestRng,
    mutant: Option<Mutant>,
    credentials: ClusterCredentials,
    members: Vec<SimulatedMember>,
    /// Members on the same side reach each other.
    sides: [u64; MEMBERS],
    expected: ExpectedState,
}

/// The outcome of all changes, whichever side made them.
#[derive(Default)]
struct ExpectedState {
    paths: BTreeSet<StorePathHash>,
    /// Keys that nobody has dropped, each with its earliest end.
    keys: BTreeMap<String, Option<UnixTime>>,
    is_destroyed: bool,
}

impl AdminSimulation {
    fn new(seed: u64, mutant: Option<Mutant>) -> AdminSimulation {
        let credentials = ClusterCredentials::new(seed);
        let mut members: Vec<_> = (0..MEMBERS)
            .map(|number| SimulatedMember::new(&credentials, number))
            .collect();
        let mut config = credentials.first_config();
        config.begin_history();
        let keys = BTreeMap::from([(config.public_keys[0].to_string(), None)]);
        members[0].has_key = true;
        members[0]
            .logs
            .append(&[Record::Cache(Signed::new(config, &credentials.owner))]);
        let mut world = AdminSimulation {
            random: TestRng::new(seed),
            mutant,
            credentials,
            members,
            sides: [0; MEMBERS],
            expected: ExpectedState {
                keys,
                ..ExpectedState::default()
            },
        };
        world.sync_all();
        world
    }

    fn step(&mut self, step: usize) {
        let [at, other] = [(); 2].map(|()| self.random.below(MEMBERS as u64) as usize);
        match self.random.below(12) {
            0 => self.sides = self.sides.map(|_| self.random.below(3)),
            1..=3 => self.sync_from(at, other),
            4 => self.members[at].logs.checkpoint(),
            5 | 6 => self.push_or_remove(at, step),
            _ => {
                let mut members = (0..MEMBERS).map(|offset| (at + offset) % MEMBERS);
                match members.find(|number| self.members[*number].is_admin()) {
                    Some(admin) if self.random.chance(0.5) => self.change_rights(admin, other),
                    Some(admin) => self.change_cache(admin, step),
                    None => {}
                }
            }
        }
    }

    fn push_or_remove(&mut self, at: usize, number: usize) {
        let cache = self.credentials.cache();
        let member = &mut self.members[at];
        if !member.may_write() {
            return;
        }
        match member
            .logs
            .directory
            .paths(cache, None, 1)
            .first()
            .filter(|_| self.random.chance(0.3))
        {
            Some(hash) => {
                let dots = member.logs.directory.live_dots(cache, *hash);
                let reason = RemovalReason::Removed;
                member
                    .logs
                    .append(&[Record::Remove(PathRemovalRecord { dots, reason })]);
                self.expected.paths.remove(hash);
            }
            None => {
                let path = self.credentials.path(number, 1000);
                self.expected.paths.insert(*path.info.path.hash());
                member.logs.append(&[Record::Path(path)]);
            }
        }
    }

    fn change_rights(&mut self, admin: usize, of: usize) {
        let node = self.members[of].id;
        let choice = self.random.below(4);
        let is_last = self.members[admin].admins().iter().all(|id| *id == node);
        if choice < 2 || !is_last {
            let scopes = if choice == 2 {
                Scopes::all()
            } else {
                Scopes::read_all()
            };
            self.sign_rights(admin, of, scopes, choice < 2);
        }
    }

    fn sign_rights(&mut self, by: usize, of: usize, scopes: Scopes, admin: bool) {
        let cluster = self.credentials.genesis.cluster_id();
        let node = self.members[of].id;
        let rights = MemberRights::after(
            self.members[by].rights(node),
            (cluster, node),
            Role::Member,
            scopes,
        );
        let rights = if admin { rights.as_admin() } else { rights };
        self.members[by]
            .logs
            .append(&[Record::Rights(Signed::new(rights, &self.credentials.key))]);
    }

    fn change_cache(&mut self, admin: usize, number: usize) {
        let Some(mut config) = self.next_config(admin) else {
            return;
        };
        let end = UnixTime(self.random.below(1000));
        let old = config.public_keys.get(1).cloned();
        match (self.random.below(100), old) {
            (0, _) => (config.destroyed, self.expected.is_destroyed) = (true, true),
            (1..20, _) => config.priority += 1,
            (20..40, Some(old)) => config.end_key(&old, end),
            (40..60, Some(old)) => {
                config.drop_key(&old);
                self.expected.keys.remove(&old.to_string());
            }
            _ => {
                let key = SecretKey::generate(&format!("office-{number}"), [number as u8; 32])
                    .expect("a key's name")
                    .public();
                self.expected.keys.insert(key.to_string(), None);
                config.rotate_key(key, self.random.chance(0.5).then_some(end));
            }
        }
        for key in &config.public_keys {
            if let Some(expected) = self.expected.keys.get_mut(&key.to_string()) {
                *expected = (*expected).into_iter().chain(config.key_end(key)).min();
            }
        }
        self.publish(admin, config);
    }

    fn next_config(&self, at: usize) -> Option<CacheConfig> {
        let mut config = self.members[at]
            .logs
            .directory
            .cache(self.credentials.cache())?
            .clone();
        config.version += 1;
        Some(self.merged_config(at).unwrap_or(config))
    }

    fn merged_config(&self, at: usize) -> Option<CacheConfig> {
        if self.mutant == Some(Mutant::NeverMerges) {
            return None;
        }
        self.members[at]
            .logs
            .directory
            .merged_cache(self.credentials.cache())
    }

    fn publish(&mut self, by: usize, config: CacheConfig) {
        self.members[by]
            .logs
            .append(&[Record::Cache(Signed::new(config, &self.credentials.owner))]);
    }

    /// Returns whether anything has changed.
    fn sync_all(&mut self) -> bool {
        let state = |member: &SimulatedMember| (member.logs.directory.tips(), member.has_key);
        let before: Vec<_> = self.members.iter().map(state).collect();
        for pair in 0..MEMBERS * MEMBERS {
            self.sync_from(pair / MEMBERS, pair % MEMBERS);
        }
        !self.members.iter().map(state).eq(before)
    }

    /// `at` fetches the logs of `other`, and acts on them. `other` learns nothing.
    fn sync_from(&mut self, at: usize, other: usize) {
        if self.sides[at] != self.sides[other] {
            return;
        }
        let segments = self.members[other]
            .logs
            .segments_for(&self.members[at].logs);
        self.members[at].logs.apply_segments(&segments);
        let me = &self.members[at];
        let peer = &self.members[other];
        let has_other_admin = me.admins().iter().any(|id| *id != me.id);
        let is_handed_over = peer.is_admin() && me.admins().contains(&peer.id);
        let is_given = peer.has_key && peer.admins().contains(&me.id);
        match ClusterKeyAction::of(me.has_key, me.rights(me.id), has_other_admin) {
            Some(ClusterKeyAction::Release | ClusterKeyAction::Claim)
                if self.mutant == Some(Mutant::ReleasesUnasked) && me.rights(me.id).is_some() =>
            {
                self.members[at].has_key = false;
            }
            Some(ClusterKeyAction::Fetch) => self.members[at].has_key = is_given,
            Some(ClusterKeyAction::Release) => self.members[at].has_key = !is_handed_over,
            Some(ClusterKeyAction::Claim) => self.sign_rights(at, at, Scopes::all(), true),
            None => {}
        }
        self.renew(at, other);
        if let Some(merged) = self.merged_config(at)
            && self.members[at].is_admin()
        {
            self.publish(at, merged);
        }
    }

    fn renew(&mut self, at: usize, by: usize) {
        let member = &self.members[at];
        let issuer = &self.members[by];
        let old = member.logs.certificate.value();
        if !issuer.is_issuer() {
            return;
        }
        let Some(rights) = issuer.rights(member.id) else {
            return;
        };
        let holder = rights.widen(old);
        if holder != old.subject() {
            self.members[at].logs.renew(holder, &self.credentials);
        }
    }

    fn check_invariants(&self) -> [(&'static str, bool); 8] {
        let cache = self.credentials.cache();
        let first = &self.members[0];
        let expected = &self.expected;
        let config = first.logs.directory.cache(cache);
        let keys = config.iter().flat_map(|config| {
            config
                .public_keys
                .iter()
                .map(|key| (key.to_string(), config.key_end(key)))
        });
        let paths = BTreeSet::from_iter(first.logs.directory.paths(cache, None, usize::MAX));
        let all =
            |is_satisfied: &dyn Fn(&SimulatedMember) -> bool| self.members.iter().all(is_satisfied);
        let is_certified = |member: &SimulatedMember| {
            member
                .rights(member.id)
                .is_none_or(|rights| !rights.exceeds(member.logs.certificate.value()))
        };
        [
            (
                "all agree",
                all(&|member| member.logs.directory.digest() == first.logs.directory.digest()),
            ),
            (
                "an administrator is left",
                self.members.iter().any(SimulatedMember::is_admin),
            ),
            (
                "exactly the administrators have the key",
                all(&|member| member.has_key == first.admins().contains(&member.id)),
            ),
            ("certificates cover the rights", all(&is_certified)),
            (
                "no path is hidden or revived",
                expected.is_destroyed || paths == expected.paths,
            ),
            (
                "no key is lost or revived, and the earliest end counts",
                keys.collect::<BTreeMap<_, _>>() == expected.keys,
            ),
            (
                "the signing key has no end",
                config.is_some_and(|config| config.key_end(&config.public_keys[0]).is_none()),
            ),
            (
                "a destroyed cache stays so",
                config.is_some_and(|config| config.destroyed == expected.is_destroyed),
            ),
        ]
    }
}

const MEMBERS: usize = 4;
const STEPS: usize = 120;
const ROUNDS_MAX: usize = 10;
