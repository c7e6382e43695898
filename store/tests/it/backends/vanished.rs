//! Packs that vanish while the store is closed are noticed before anything is read.

use std::collections::BTreeSet;
use std::fs;

use super::{StoreFixture, hash_of, path, verify, visible};

#[test]
fn the_paths_that_needed_a_vanished_pack_are_hidden_and_the_others_are_intact() {
    for end in [ShutdownKind::Close, ShutdownKind::Crash] {
        for loss in [PackLoss::One, PackLoss::All] {
            let (mut fixture, nars) = reopen_after_loss(end, loss);
            let usage = fixture.store().usage();
            assert!(usage.lost_packs > 0, "{end:?}, {loss:?}");
            let lost = hidden(&fixture);
            assert_eq!(usage.damaged_nars, lost.len() as u64);
            assert_eq!(
                lost.len() == nars.len(),
                loss == PackLoss::All,
                "{end:?}: {lost:?}"
            );
            assert!(lost.contains(&2));
            for (index, nar) in (0..).zip(&nars) {
                if !lost.contains(&index) {
                    fixture.assert_reads_back(nar);
                }
            }
            fixture.crash();
            assert_eq!(hidden(&fixture), lost, "{end:?}, {loss:?}");
        }
    }
}

#[test]
fn verify_names_the_lost_paths_and_an_import_heals_them() {
    for loss in [PackLoss::One, PackLoss::All] {
        let (mut fixture, nars) = reopen_after_loss(ShutdownKind::Close, loss);
        let lost = hidden(&fixture);
        let report = verify(fixture.store(), false);
        let named: BTreeSet<_> = report
            .damaged_nars
            .into_iter()
            .flat_map(|nar| nar.paths)
            .collect();
        let expected = lost.iter().map(|index| format!("main/{}", path(*index)));
        assert_eq!(named, expected.collect(), "{loss:?}");

        for index in lost {
            fixture.publish(index, &nars[usize::from(index)], &[]);
        }
        assert!(hidden(&fixture).is_empty(), "{loss:?}");
        fixture.crash();
        assert!(hidden(&fixture).is_empty(), "{loss:?}, after a crash");
        for nar in &nars {
            fixture.assert_reads_back(nar);
        }
        fixture.verify_is_clean();
    }
}

#[test]
fn a_collection_clears_the_mark_once_the_path_is_removed() {
    let (fixture, nars) = reopen_after_loss(ShutdownKind::Close, PackLoss::All);
    for (index, nar) in (0..).zip(&nars) {
        assert!(fixture.store().is_damaged(&hash_of(nar)));
        fixture.remove(index);
        fixture.collect();
        assert!(!fixture.store().is_damaged(&hash_of(nar)));
    }
    fixture.verify_is_clean();
}

#[test]
fn a_collected_pack_is_no_loss() {
    let mut fixture = StoreFixture::new();
    fixture.publish_noise(PATHS, 1, LEN);
    fixture.remove(0);
    fixture.collect();
    fixture.crash();
    assert_eq!(fixture.store().usage().lost_packs, 0);
    assert_eq!(hidden(&fixture), [0]);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ShutdownKind {
    Close,
    Crash,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum PackLoss {
    One,
    All,
}

/// A store that was opened after the loss, and the NARs that it had.
fn reopen_after_loss(end: ShutdownKind, loss: PackLoss) -> (StoreFixture, Vec<Vec<u8>>) {
    let mut fixture = StoreFixture::new();
    let nars = fixture.publish_noise(PATHS, 1, LEN);
    if end == ShutdownKind::Close {
        fixture.store().close().expect("closes");
    }
    fixture.store = None;
    let mut packs = fixture.packs();
    if loss == PackLoss::One {
        // Noise is stored as it is.
        let middle = &nars[2][LEN / 2..][..16];
        packs.retain(|pack| {
            fs::read(pack)
                .expect("reads")
                .windows(16)
                .any(|bytes| bytes == middle)
        });
        assert_eq!(packs.len(), 1);
    }
    for pack in packs {
        fs::remove_file(pack).expect("removes");
    }
    fixture.reopen();
    (fixture, nars)
}

fn hidden(fixture: &StoreFixture) -> Vec<u8> {
    (0..PATHS)
        .filter(|index| !visible(fixture.store(), *index))
        .collect()
}

const PATHS: u8 = 4;
/// Longer than a pack, so that some packs hold chunks and no manifest.
const LEN: usize = 700_000;
