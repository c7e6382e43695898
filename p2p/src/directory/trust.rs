//! Decides at query time whose log records count, from the certificates, rights and revocations in the members' logs.
//!
//! Each cache has an owner key, which signs its configuration, and signing keys, which sign its paths.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_store::CacheName;

use crate::directory::Directory;
use crate::directory::statements::StatementWithLogs;
use crate::ids::{CacheId, NodeId};
use crate::membership::Role;
use crate::membership::certificate::{CertIssuer, Certificate};
use crate::membership::revocation::{Revocation, RevocationSubject};
use crate::membership::rights::MemberRights;
use crate::membership::scopes::Scopes;
use crate::membership::time::UnixTime;
use crate::record::{CacheConfig, CacheFlag, PathRecord, RequiredSigners};
use crate::signed::Signed;

impl Directory {
    /// The newest certificate in the log of `node` whose issuer is not revoked. Expiry does not affect records.
    pub fn member(&self, node: NodeId) -> Option<&Certificate> {
        Some(self.certificates(node).next()?.value())
    }

    /// All certificates of `node` whose issuer is not revoked, the newest first.
    pub(super) fn certificates(&self, node: NodeId) -> impl Iterator<Item = &Signed<Certificate>> {
        let all = self.members.of(&node).map(|carried| &carried.value);
        all.filter(|signed| !self.has_revoked_issuer(signed.value()))
    }

    /// All nodes with a certificate, ascending.
    pub fn members(&self) -> impl Iterator<Item = &Certificate> {
        let nodes = self.members.subjects();
        nodes.filter_map(|node| self.member(*node))
    }

    /// The [current](Self::is_current) members, ascending.
    pub fn current_members(&self) -> impl Iterator<Item = &Certificate> {
        let nodes = self.staying.iter().filter(|node| !self.is_revoked(**node));
        nodes.filter_map(|node| self.member(*node))
    }

    /// The current members that are not [gone](Self::gone_since), ascending.
    pub fn members_at(&self, now: UnixTime) -> impl Iterator<Item = &Certificate> {
        self.current_members()
            .filter(move |member| self.gone_since(member.node, now).is_none())
    }

    /// The rights that replace those in the certificate of `node`. They do not affect its records.
    pub fn rights(&self, node: NodeId) -> Option<&Signed<MemberRights>> {
        Some(&self.rights.of(&node).next()?.value)
    }

    /// The [`rights`](Directory::rights) of all nodes that have any.
    pub fn all_rights(&self) -> impl Iterator<Item = &Signed<MemberRights>> {
        self.rights.subjects().filter_map(|node| self.rights(*node))
    }

    /// Whether the cluster key revoked `node`.
    pub fn is_revoked(&self, node: NodeId) -> bool {
        self.is_subject_revoked(RevocationSubject::Node(node))
    }

    /// When `node` was first revoked, by the administrator's clock.
    pub fn revoked_at(&self, node: NodeId) -> Option<UnixTime> {
        let revocations = self.revocations_of(RevocationSubject::Node(node));
        revocations.map(|revocation| revocation.at).min()
    }

    /// When `node` announced that it left. `None` if it never left or has rejoined.
    pub fn left_at(&self, node: NodeId) -> Option<UnixTime> {
        self.author(node)?.derived.left_at
    }

    /// Whether `node` has signed two conflicting versions of its log, so that none of its records count.
    pub fn has_forked(&self, node: NodeId) -> bool {
        self.forks.contains(&node)
    }

    /// Whether the records of `node` count in the cache called `name`. They do if it ever had the
    /// right to write it, whatever [it may do now](Self::scopes).
    pub fn was_ever_writer(&self, node: NodeId, name: &CacheName) -> bool {
        self.certificates(node)
            .any(|signed| signed.value().scopes.may_write(name))
    }

    /// What `node` may read and write now. `None` if it is unknown or revoked.
    pub fn scopes(&self, node: NodeId) -> Option<&Scopes> {
        if self.is_revoked(node) {
            return None;
        }
        let certified = &self.member(node)?.scopes;
        let rights = self.rights(node);
        Some(rights.map_or(certified, |rights| &rights.value().scopes))
    }

    /// Whether `node` must get no signing keys. Only new rights lift this; joining with another invitation does not.
    pub fn is_keyless_member(&self, node: NodeId) -> bool {
        match self.rights(node) {
            Some(rights) => rights.value().scopes.is_keyless(),
            None => self
                .members
                .of(&node)
                .any(|carried| carried.value.value().scopes.is_keyless()),
        }
    }

    /// A member's certificate, with its current rights applied.
    pub fn effective_certificate(&self, certificate: &Certificate) -> Certificate {
        match self.rights(certificate.node) {
            Some(rights) => rights.value().apply(certificate),
            None => certificate.clone(),
        }
    }

    /// Whether a member has neither been revoked nor left.
    pub fn is_current(&self, node: NodeId) -> bool {
        !self.is_revoked(node) && self.left_at(node).is_none()
    }

    /// Whether `node` is a CI job, according to its last heartbeat.
    pub fn is_temporary(&self, node: NodeId) -> bool {
        self.presence(node)
            .is_some_and(|presence| presence.is_temporary)
    }

    /// Like [`left_at`](Self::left_at), but a CI job that has missed its daily heartbeat was killed, and counts as gone
    /// since its last heartbeat.
    pub fn gone_since(&self, node: NodeId, now: UnixTime) -> Option<UnixTime> {
        let killed = self
            .presence(node)
            .filter(|presence| presence.is_temporary && now.since(presence.at) > JOB_SILENCE_MAX);
        self.left_at(node).or(killed.map(|presence| presence.at))
    }

    /// Whether `node` is a keeper under its current rights.
    pub fn is_active_keeper(&self, node: NodeId) -> bool {
        let rights = self.rights(node);
        let certified_role = self.member(node).map(|certificate| certificate.role);
        !self.is_revoked(node)
            && certified_role == Some(Role::Keeper)
            && rights.is_none_or(|rights| rights.value().role == Role::Keeper)
    }

    /// Whether `node` is or was a keeper, and is not revoked. What a former keeper stored in the bucket still counts.
    pub fn is_keeper(&self, node: NodeId) -> bool {
        !self.is_revoked(node) && self.was_ever_keeper(node)
    }

    /// Whether `node` has ever had a keeper's certificate, even if it is revoked.
    pub fn was_ever_keeper(&self, node: NodeId) -> bool {
        self.certificates(node)
            .any(|signed| signed.value().role == Role::Keeper)
    }

    /// Whether `signed` is a certificate for `author` that chains to the cluster key.
    pub(crate) fn is_valid_certificate(
        &self,
        author: NodeId,
        signed: &Signed<Certificate>,
    ) -> bool {
        let certificate = signed.verify_chain(&self.genesis);
        certificate.is_ok_and(|certificate| certificate.node == author)
    }

    fn is_subject_revoked(&self, subject: RevocationSubject) -> bool {
        self.revocations_of(subject).next().is_some()
    }

    /// All known revocations, ordered by their subject: the revoked node, invitation or cache.
    pub fn revocations(&self) -> impl Iterator<Item = &Signed<Revocation>> {
        self.revocations.iter().map(|(_, revocation)| revocation)
    }

    pub(crate) fn revocations_of(
        &self,
        subject: RevocationSubject,
    ) -> impl Iterator<Item = &Revocation> {
        let from = self.revocations.range_from((subject, [0; 32]));
        let of_subject = from.take_while(move |((other, _), _)| *other == subject);
        of_subject.map(|(_, revocation)| revocation.value())
    }

    fn has_revoked_issuer(&self, certificate: &Certificate) -> bool {
        match &certificate.issuer {
            CertIssuer::Cluster => false,
            CertIssuer::Delegate(delegation) => {
                let key = delegation.value().key;
                self.is_subject_revoked(RevocationSubject::Node(key))
                    || self.is_subject_revoked(RevocationSubject::Invite(key))
            }
        }
    }

    /// The newest configuration of a cache that is signed with its owner key, and carried by a member whose certificate
    /// allows it the cache's signing key. It is returned even if it marks the cache as destroyed.
    pub fn cache(&self, cache: CacheId) -> Option<&CacheConfig> {
        Some(self.configs(cache).next()?.value.value())
    }

    /// The configuration to publish next if a cache was changed concurrently: all changes merged, with a new version.
    /// Holders of the owner key react to that version by sending the members the signing key that has won the merge.
    pub fn merged_cache(&self, cache: CacheId) -> Option<CacheConfig> {
        let mut configs = self.configs(cache).map(|carried| carried.value.value());
        let newest = configs.next()?;
        let unmerged: Vec<_> = configs.filter(|other| is_unmerged(other, newest)).collect();
        let mut merged = newest.clone();
        merged.version = newest.version.checked_add(1)?;
        for other in &unmerged {
            merged.merge(other);
        }
        (!unmerged.is_empty()).then_some(merged)
    }

    /// Like [`Self::cache`], with the settings that an older release has left out of the newest configuration.
    pub fn complete_config(&self, cache: CacheId) -> Option<CacheConfig> {
        let mut config = self.cache(cache)?.clone();
        for carried in self.configs(cache) {
            config.merge_dated_settings(carried.value.value());
        }
        Some(config)
    }

    /// The keys of which one must have signed a path before the cache takes it. An older release leaves them out when
    /// it changes the cache, so all configurations are searched for the latest change of them.
    pub fn required_keys(&self, cache: CacheId) -> Option<&RequiredSigners> {
        self.configs(cache)
            .filter_map(|carried| carried.value.value().required.as_ref())
            .max_by_key(|required| required.rank())
    }

    /// Whether a cache belongs to a tenant. It is searched for like the required keys.
    pub fn tenant_mark(&self, cache: CacheId) -> Option<CacheFlag> {
        self.configs(cache)
            .filter_map(|carried| carried.value.value().tenant)
            .max()
    }

    /// The nodes that published the newest configuration of a cache.
    pub fn last_config_authors(&self, cache: CacheId) -> Vec<NodeId> {
        let newest = self.configs(cache).take(1);
        let carriers = newest.flat_map(|carried| &carried.carriers);
        carriers.map(|number| self.nodes.name(*number)).collect()
    }

    /// The configurations carried by a member that may sign for the cache, by descending version and then by hash.
    fn configs(
        &self,
        cache: CacheId,
    ) -> impl Iterator<Item = &StatementWithLogs<Signed<CacheConfig>>> {
        self.caches.of(&cache).filter(|carried| {
            let name = &carried.value.value().genesis.name;
            let may_sign = |number: &u32| {
                self.certificates(self.nodes.name(*number))
                    .any(|signed| signed.value().scopes.may_sign(name))
            };
            carried.carriers.iter().any(may_sign)
        })
    }

    /// Whether the cluster key has revoked a cache, which permanently removes its paths. Unlike marking the cache as
    /// destroyed in its configuration, this needs no owner key.
    pub fn is_ended(&self, cache: CacheId) -> bool {
        self.is_subject_revoked(RevocationSubject::Cache(cache))
    }

    /// The nodes that published a cache's configuration, and so have or had its owner key.
    pub fn config_authors(&self, cache: CacheId) -> BTreeSet<NodeId> {
        let carriers = self.caches.of(&cache).flat_map(|carried| &carried.carriers);
        carriers.map(|number| self.nodes.name(*number)).collect()
    }

    /// Whether `path` is signed with a key of its cache.
    ///
    /// A bad signature is not misbehaviour by the sender or the author. The keys come from the newest local
    /// configuration: a newer one may be in flight, and a key change invalidates earlier signatures. The owner could
    /// otherwise get every writer banned by changing keys, even under the same key name.
    pub(crate) fn is_signed(&self, path: &PathRecord, config: &CacheConfig) -> bool {
        let fingerprint = path.info.fingerprint(&config.store_dir);
        let keys = config.trusted_keys();
        keys.verify(&fingerprint, &path.info.signatures).is_some()
    }
}

/// Whether merging `other` would change `newest`, or the two tie on their version, which a new version must settle. A
/// tie is ignored if one is from an older release, which writes no key history to merge by.
pub(super) fn is_unmerged(other: &CacheConfig, newest: &CacheConfig) -> bool {
    let mut merged = newest.clone();
    merged.merge(other);
    let is_tie = other.version == newest.version && other.has_history() && newest.has_history();
    is_tie || merged != *newest
}

/// The day between two heartbeats, plus a margin for clock skew.
const JOB_SILENCE_MAX: Duration = Duration::from_hours(26);
