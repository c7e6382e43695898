//! Checks that a member without rights to private caches has received nothing private, and can query nothing.

use std::fs;
use std::path::Path;
use std::time::Duration;

use attic_store::{PathInfo, StorePathHash};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::{interval, timeout_at};

use super::VAULT;
use crate::caches::private_history::short_hash;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::nix_store::filter::{ApproximatePathSet, FilterSummary};
use crate::tests::member::TestMember;
use crate::tests::world::generous_deadline;

/// Paths to which the same happens. A filter matches one of them by chance, but not all.
pub(super) type PathGroup = [PathInfo; 4];

pub(super) struct UnauthorisedMember(pub(super) TestMember);

impl UnauthorisedMember {
    /// Fails if a query that it got, or one of its logs or other files, names something private.
    pub(super) fn check_received(&self, groups: &[&PathGroup]) {
        let mut received = vec![(
            "a query".to_owned(),
            self.0.cluster().queries.lock().concat(),
        )];
        read_files(&self.0.node.data_dir(), &mut received);
        let mut secrets = vec![VAULT.as_bytes().to_vec()];
        for info in groups.iter().copied().flatten() {
            let hash = info.path.hash();
            secrets.push(hash.as_bytes()[..8].to_vec());
            secrets.push(hash.to_string().into_bytes());
            secrets.push(format!("{:016x}", short_hash(hash)).into_bytes());
            secrets.push(info.nar_hash.as_bytes()[..8].to_vec());
        }
        for (source, bytes) in received {
            let text = latin1(&bytes);
            for secret in &secrets {
                assert!(
                    !text.contains(&latin1(secret)),
                    "{source} names a private path"
                );
            }
        }
    }

    /// Fails if a filter of `member` has a group, or names a private path among its changes. Waits
    /// until the filters have `newest`.
    pub(super) async fn check_filters(
        &self,
        member: &TestMember,
        newest: &PathGroup,
        groups: &[&PathGroup],
    ) {
        let mut ticks = interval(Duration::from_millis(50));
        let newest = newest.each_ref().map(|info| *info.path.hash());
        let is_current =
            |set: &ApproximatePathSet| newest.iter().all(|hash| set.may_contain(short_hash(hash)));
        let current = async {
            loop {
                ticks.tick().await;
                let sets = self.filters(member).await.unwrap_or_default();
                if sets.iter().any(is_current) && self.is_offered(member, newest[0]).await {
                    return sets;
                }
            }
        };
        for set in timeout_at(generous_deadline(), current)
            .await
            .expect("the offer")
        {
            let mut summary = json!(set.summary());
            let mut changes = Vec::new();
            for list in ["added", "removed"] {
                let keys = std::mem::replace(&mut summary[list], json!([]));
                changes.extend(keys.as_array().unwrap().iter().filter_map(Value::as_u64));
            }
            let filter = set.filter(&set.summary().filter).unwrap();
            let bare =
                ApproximatePathSet::from_peer(serde_json::from_value(summary).unwrap(), filter)
                    .unwrap();
            for group in groups {
                let keys = group.each_ref().map(|info| short_hash(info.path.hash()));
                let is_named = keys.iter().any(|key| changes.contains(key));
                assert!(!is_named, "the changes of a filter name a private path");
                let has_all = keys.iter().all(|key| bare.may_contain(*key));
                assert!(!has_all, "a filter has private paths");
            }
        }
    }

    async fn is_offered(&self, member: &TestMember, hash: StorePathHash) -> bool {
        let cache = self.0.cache_id("main");
        let reply = self
            .query_store(member, NixStoreQuery::Path { cache, hash })
            .await;
        matches!(reply, Some(NixStoreReply::Bytes(_)))
    }

    /// `None` if the offer has changed meanwhile.
    async fn filters(&self, member: &TestMember) -> Option<Vec<ApproximatePathSet>> {
        let NixStoreReply::Offer(summaries) =
            self.query_store(member, NixStoreQuery::Offer).await?
        else {
            return None;
        };
        let mut sets = Vec::new();
        for (_, summary) in summaries {
            let filter = self.filter(member, &summary).await?;
            sets.push(ApproximatePathSet::from_peer(summary, filter)?);
        }
        Some(sets)
    }

    async fn filter(&self, member: &TestMember, summary: &FilterSummary) -> Option<Bytes> {
        let name = summary.filter;
        match self
            .query_store(member, NixStoreQuery::Filter { name, piece: 0 })
            .await?
        {
            NixStoreReply::Bytes(filter) => Some(filter),
            _ => None,
        }
    }

    async fn query_store(
        &self,
        member: &TestMember,
        query: NixStoreQuery,
    ) -> Option<NixStoreReply> {
        match self.send(member, PeerQuery::Store(query)).await? {
            PeerReply::Store(reply) => Some(reply),
            _ => None,
        }
    }

    async fn send(&self, member: &TestMember, query: PeerQuery) -> Option<PeerReply> {
        PeerReply::decode(&self.0.try_send_query(member, &query).await?)
    }

    /// Fails if `member` answers a question about a private path otherwise than one about a path that nobody has.
    pub(super) async fn check_replies(&self, member: &TestMember, groups: &[&PathGroup]) {
        let cache = self.0.cache_id("main");
        let queries = |hash| {
            let hashes = vec![hash];
            [
                PeerQuery::Store(NixStoreQuery::Path { cache, hash }),
                PeerQuery::Store(NixStoreQuery::Explain { cache, hash }),
                PeerQuery::FindPrivate(hashes.clone()),
                PeerQuery::Paths { cache, hashes },
            ]
        };
        let mut expected = Vec::new();
        for query in queries(StorePathHash::from_bytes([0; 20])) {
            expected.push(self.send(member, query).await.expect("an answer"));
        }
        for [info, ..] in groups {
            for (query, expected) in queries(*info.path.hash()).into_iter().zip(&expected) {
                let reply = self.send(member, query.clone()).await;
                assert_eq!(reply.as_ref(), Some(expected), "{query:?}");
            }
        }
    }
}

/// Each byte as a character, so that the library's search finds bytes.
fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn read_files(dir: &Path, files: &mut Vec<(String, Vec<u8>)>) {
    // The running node may delete a temporary file.
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            read_files(&path, files);
        } else if !path.ends_with("ballast")
            && let Ok(bytes) = fs::read(&path)
        {
            files.push((path.display().to_string(), bytes));
        }
    }
}
