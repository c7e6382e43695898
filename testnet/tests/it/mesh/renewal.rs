//! Certificate expiry and renewal. A certificate from an open ticket expires with the ticket, so
//! tests need not wait a month.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use attic_node_core::api::PeerState;
use testnet::cluster::Cluster;
use testnet::program::{eventually, is_root};

use super::SPREAD_MAX;

/// Renewal needs neither a restart nor a reconnect.
#[test]
fn a_running_node_is_given_its_next_certificate_in_time() {
    if !is_root("renewal") {
        return;
    }
    let cluster = Cluster::new(2);
    let ticket = cluster.invite(0, &["--open", "--expires", &format!("{BRIEF}s")]);
    cluster.join(1, &ticket).succeeds();
    cluster.wait_connected(&[0, 1]);
    let first = cluster.view(1).certificate_expires;
    assert!(first <= now() + BRIEF, "it ends with the ticket");
    eventually(
        "the next certificate",
        Duration::from_secs(2 * BRIEF),
        || (cluster.view(1).certificate_expires > now() + MONTH / 2).then_some(()),
    );
    assert!(now() <= first, "renewed when the old one had ended");
    eventually("the other to know of it", SPREAD_MAX, || {
        (cluster.peers(0)[0].certificate_expires > now() + MONTH / 2).then_some(())
    });
    assert_eq!(cluster.connected(0), [cluster[1].id()]);
    let info = cluster[1].cli().run(&["cluster", "info"]).succeeds();
    info.says("Certificate: good until");
}

/// Certificates are not renewed while the issuer is down. Expired nodes report that, keep serving,
/// and recover automatically when the issuer returns.
#[test]
fn an_expired_node_reports_it_and_recovers_with_the_issuer() {
    if !is_root("run out") {
        return;
    }
    let mut cluster = Cluster::new(3);
    let ticket = cluster.invite(0, &["--open", "--expires", &format!("{BRIEF}s")]);
    cluster.join(1, &ticket).succeeds();
    cluster.join(2, &ticket).succeeds();
    cluster.wait_connected(&[0, 1, 2]);
    cluster[0].kill();
    let ends = [1, 2].map(|node| cluster.view(node).certificate_expires);
    let end = ends.into_iter().max().unwrap_or_default();
    assert!(end <= now() + BRIEF, "renewed before the issuer was gone");
    eventually(
        "the certificates to end",
        Duration::from_secs(2 * BRIEF),
        || (now() > end + 1).then_some(()),
    );
    // Existing connections stay up; certificates are checked on new ones.
    cluster[2].kill();
    cluster[2].start_again();
    let expired = "certificate expired at";
    for (node, other) in [(1, 2), (2, 1)] {
        let id = cluster[other].id();
        let reason = eventually("a reason", SPREAD_MAX, || {
            let peers = cluster.peers(node);
            let peer = peers.iter().find(|peer| peer.node.to_string() == id)?;
            match &peer.state {
                PeerState::Away { reason } => reason.clone(),
                _ => None,
            }
        });
        assert!(reason.contains(expired), "{reason}");
        let cli = cluster[node].cli();
        cli.run(&["peers"]).succeeds().says(expired);
        cli.run(&["status"])
            .succeeds()
            .says("Certificate: expired at");
        cli.run(&["cluster", "info"]).succeeds().says("expired at");
        assert_eq!(cluster[node].get("/readyz").unwrap().status, 200);
    }

    cluster[0].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    for node in [1, 2] {
        assert!(cluster.view(node).certificate_expires > now() + MONTH / 2);
        let status = cluster[node].cli().run(&["status"]).succeeds();
        status.says("Certificate: good until");
    }
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("after 1970").as_secs()
}

/// How long a ticket is good, in seconds: enough to join with it on a busy machine, twice.
const BRIEF: u64 = 40;
const MONTH: u64 = 30 * 24 * 3600;
