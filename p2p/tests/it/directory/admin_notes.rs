//! Tests which of the notes in the logs are in force.

use attic_p2p::membership::admin_note::{AdminFact, AdminNote};
use attic_p2p::record::Record;
use attic_p2p::signed::{Signed, StatementSigner};

use super::fold;
use crate::cluster::ClusterFixture;

fn team_mark(
    cluster: &ClusterFixture,
    signer: &impl StatementSigner,
    version: u32,
    is_set: bool,
) -> Record {
    let note = AdminNote {
        cluster: cluster.genesis.cluster_id(),
        fact: AdminFact::TeamCache {
            cache: cluster.cache(),
            version,
            is_set,
        },
    };
    Record::AdminNote(Signed::new(note, signer))
}

#[test]
fn the_owner_of_a_cache_cannot_make_it_a_team_cache() {
    let cluster = ClusterFixture::new();
    let mut owner = cluster.writer(1);
    owner.append(&[
        cluster.config(1),
        team_mark(&cluster, cluster.owner(), 1, true),
    ]);
    let directory = fold(&[&owner]).directory;
    assert_eq!(directory.team_mark(cluster.cache()), None);
    assert!(!directory.has_team_marks());
}

#[test]
fn the_later_mark_wins_and_of_two_concurrent_ones_that_which_ends_the_trust() {
    let cluster = ClusterFixture::new();
    for (version_that_sets, is_set) in [(1, false), (2, false), (3, true)] {
        let (mut one, mut two) = (cluster.writer(1), cluster.writer(2));
        one.append(&[
            cluster.config(1),
            team_mark(&cluster, &cluster.key, version_that_sets, true),
        ]);
        two.append(&[team_mark(&cluster, &cluster.key, 2, false)]);
        let directory = fold(&[&one, &two]).directory;
        assert_eq!(directory.team_mark(cluster.cache()).unwrap().is_set, is_set);
        assert!(directory.has_team_marks());
    }
}
