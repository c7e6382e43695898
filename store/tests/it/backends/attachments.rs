//! Tests that a build log is removed together with the last of its paths.

use attic_store::Store;
use attic_store::liveness::ExpiryProtectionScope;

use super::{StoreFixture, cache, nar_of, path};

#[test]
fn a_shared_log_is_removed_with_its_last_path_also_for_a_rebuilt_index() {
    let mut fixture = two_outputs();
    for (removed, left) in [(0, vec![1]), (1, vec![])] {
        fixture.remove(removed);
        assert_log_belongs_to(&fixture, &left);
        rebuild_index(&mut fixture);
        assert_log_belongs_to(&fixture, &left);
        fixture.collect();
        rebuild_index(&mut fixture);
        assert_log_belongs_to(&fixture, &left);
    }
    fixture.verify_is_clean();
}

#[test]
fn a_log_expires_with_its_paths() {
    for (time, left) in [(1_001, vec![1]), (1_002, vec![])] {
        let fixture = two_outputs();
        fixture
            .store()
            .expire(&cache(), time, ExpiryProtectionScope::Closure)
            .expect("expires");
        assert_log_belongs_to(&fixture, &left);
    }
}

#[test]
fn a_later_output_shares_the_log_of_its_deriver() {
    let fixture = two_outputs();
    let mut row = fixture.publish(2, &nar_of(b"later"), &[]);
    row.info.deriver = Some(LOG["log/".len()..].parse().expect("store path"));
    fixture.store().publish(vec![row]).expect("publishes");
    assert_log_belongs_to(&fixture, &[0, 1, 2]);
}

fn two_outputs() -> StoreFixture {
    let fixture = StoreFixture::new();
    fixture.publish_noise(2, 1, 100);
    let store = fixture.store();
    store.put_blob(&cache(), LOG, TEXT).expect("stores");
    let unattached = || store.unattached_keys(&cache(), "log/").expect("lists");
    assert!(unattached().contains(LOG));
    let ties = [0, 1].map(|index| (*path(index).hash(), LOG.to_owned()));
    store.attach(&cache(), &ties).expect("attaches");
    assert!(unattached().is_empty());
    fixture
}

fn rebuild_index(fixture: &mut StoreFixture) {
    fixture.store = None;
    Store::forget_index(fixture.dir.path()).expect("forgets");
    fixture.reopen();
}

#[track_caller]
fn assert_log_belongs_to(fixture: &StoreFixture, paths: &[u8]) {
    let store = fixture.store();
    let tied = store.paths_with_attachments(&cache()).expect("lists");
    assert_eq!(
        tied,
        paths.iter().map(|index| *path(*index).hash()).collect()
    );
    let log = store.blob(&cache(), LOG).expect("reads");
    assert_eq!(log.as_deref(), (!paths.is_empty()).then_some(TEXT));
}

const LOG: &str = "log/00000000000000000000000000000000-package.drv";
const TEXT: &[u8] = b"building\n";
