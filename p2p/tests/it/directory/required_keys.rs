//! Tests a cache's required signing keys beside administrators whose older version does not know the setting.

use attic_p2p::record::{CacheConfig, Record};
use attic_p2p::signed::Signed;
use attic_store::SecretKey;

use super::fold;
use crate::cluster::ClusterFixture;

fn config(cluster: &ClusterFixture, version: u64) -> CacheConfig {
    let Record::Cache(signed) = cluster.config(version) else {
        panic!("not a configuration");
    };
    signed.value().clone()
}

fn requiring(cluster: &ClusterFixture, version: u64, keys: &[SecretKey]) -> CacheConfig {
    let mut config = config(cluster, version);
    config.require_signed_by(keys.iter().map(SecretKey::public).collect());
    config
}

#[test]
fn the_required_keys_follow_all_that_an_older_version_reads() {
    let cluster = ClusterFixture::new();
    let encode = |config| Signed::new(config, cluster.owner()).encode();
    let older = encode(config(&cluster, 7));
    let lifted = requiring(&cluster, 7, &[]);
    let bytes = encode(lifted.clone());
    assert_eq!(bytes[64..], [&older[64..], &[1, 0, 1, 7, 0]].concat());
    assert_eq!(
        *Signed::<CacheConfig>::decode(&bytes).unwrap().value(),
        lifted
    );
}

#[test]
fn only_a_later_change_of_the_required_keys_replaces_them_even_after_a_checkpoint() {
    let cluster = ClusterFixture::new();
    let record = |config| Record::Cache(Signed::new(config, cluster.owner()));
    let key = [SecretKey::generate("release-1", [1; 32]).unwrap()];
    let limit = requiring(&cluster, 2, &key);
    for (other, expected) in [
        (config(&cluster, 3), &limit),
        (requiring(&cluster, 2, &[]), &limit),
        (requiring(&cluster, 3, &[]), &requiring(&cluster, 3, &[])),
    ] {
        let mut one = cluster.writer(1);
        one.append(&[record(limit.clone())]);
        let mut two = cluster.writer(2);
        two.append(&[record(other)]);
        let folded = fold(&[&one, &two]);
        let required = folded.directory.required_keys(cluster.cache());
        assert_eq!(required, expected.required.as_ref());
        if *expected == limit {
            let restated = folded.live(one.node());
            assert!(
                restated
                    .iter()
                    .any(|(.., live)| *live == record(limit.clone()))
            );
        }
    }
}
