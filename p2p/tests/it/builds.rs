//! Tests the rules of build claims that the simulator's schedules do not reach.

use std::time::Duration;

use attic_p2p::builds::claims::{
    BUILD_TIME_MIN, BuildClaim, CLAIMS_MAX, ClaimReport, ClaimStage, ClaimTable, LEASE,
};
use attic_p2p::builds::waiter::{BuildDecision, BuildWaiter};
use attic_p2p::control::REQUEST_LEN_MAX;
use attic_p2p::ids::{BuildId, CacheId, NodeId};
use attic_p2p::time::UnixMillis;

const ME: NodeId = NodeId::from_bytes([1; 32]);
const OTHER: NodeId = NodeId::from_bytes([2; 32]);
const CACHE: CacheId = CacheId::from_bytes([3; 16]);
const START: UnixMillis = UnixMillis(1000);

fn build(number: usize) -> BuildId {
    BuildId::from_bytes((number as u128).to_be_bytes())
}

fn report(
    version: u64,
    stage: ClaimStage,
    numbers: impl IntoIterator<Item = usize>,
) -> ClaimReport {
    let claim = |number| BuildClaim {
        build: build(number),
        stage,
        millis: u64::MAX,
    };
    ClaimReport {
        version,
        cache: Some(CACHE),
        claims: numbers.into_iter().map(claim).collect(),
    }
}

#[test]
fn an_overtaken_report_is_ignored_until_the_newer_one_has_lapsed() {
    let mut claims = ClaimTable::new(ME, START);
    claims.receive(OTHER, report(9, ClaimStage::Running, []), START);
    claims.receive(OTHER, report(8, ClaimStage::Running, [1]), START);
    assert_eq!(claims.remote_builds(START).count(), 0);
    let later = START.plus(LEASE);
    claims.receive(OTHER, report(8, ClaimStage::Running, [1]), later);
    assert_eq!(claims.remote_builds(later).count(), 1);
}

#[test]
fn a_quick_build_leaves_no_result() {
    for (time, stages) in [
        (BUILD_TIME_MIN / 2, &[][..]),
        (BUILD_TIME_MIN, &[ClaimStage::Built]),
    ] {
        let mut claims = ClaimTable::new(ME, START);
        claims.propose(build(1), CACHE, START);
        claims.finish(build(1), time, START);
        assert_eq!(
            claims
                .report(START)
                .claims
                .iter()
                .map(|claim| claim.stage)
                .collect::<Vec<_>>(),
            stages
        );
    }
}

#[test]
fn nobody_waits_for_a_cache_that_its_nix_does_not_use() {
    for stage in [ClaimStage::Running, ClaimStage::Built] {
        let mut claims = ClaimTable::new(ME, START);
        let mut waiter = BuildWaiter::new(Duration::MAX);
        claims.receive(OTHER, report(1, stage, [1]), START);
        assert_eq!(
            waiter.advise(&claims, build(1), |_| false, START),
            BuildDecision::Build
        );
        assert_ne!(
            waiter.advise(&claims, build(1), |_| true, START),
            BuildDecision::Build
        );
    }
}

#[test]
fn a_flood_of_claims_and_results_is_bounded() {
    let mut claims = ClaimTable::new(ME, START);
    for round in 0..100 {
        let numbers = round * CLAIMS_MAX..(round + 1) * CLAIMS_MAX;
        claims.receive(OTHER, report(1, ClaimStage::Built, numbers), START);
    }
    assert!(claims.result(build(0)).is_none() && claims.result(build(99 * CLAIMS_MAX)).is_some());
    claims.receive(
        OTHER,
        report(1, ClaimStage::Running, 0..10 * CLAIMS_MAX),
        START,
    );
    assert_eq!(claims.remote_builds(START).count(), CLAIMS_MAX);
    for number in 0..10 * CLAIMS_MAX {
        claims.propose(build(number), CACHE, START);
    }
    let sent = postcard::to_vec(&claims.report(UnixMillis(u64::MAX))).unwrap();
    assert!(sent.len() < REQUEST_LEN_MAX);
}
