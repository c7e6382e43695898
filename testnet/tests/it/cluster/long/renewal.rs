//! Certificate expiry and renewal. A certificate from an open ticket expires with the ticket, so
//! tests need not wait a month.

use std::time::Duration;

use attic_node_core::api::PeerState;
use testnet::cluster::ProcessCluster;
use testnet::program::{eventually, soon, until};
use testnet::sys::unix_time;

/// Renewal needs neither a restart nor a reconnect.
#[test]
fn a_running_node_is_given_its_next_certificate_in_time() {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &["--open", "--expires", &format!("{BRIEF}s")]);
    cluster.wait_connected(&[0, 1]);
    let first = cluster[1].view().certificate_expires;
    assert!(first <= now() + BRIEF, "it ends with the ticket");
    eventually(
        "the next certificate",
        Duration::from_secs(2 * BRIEF),
        || (cluster[1].view().certificate_expires > now() + MONTH / 2).then_some(()),
    );
    assert!(now() <= first, "renewed when the old one had ended");
    until("the other to know of it", || {
        cluster.peers(0)[0].certificate_expires > now() + MONTH / 2
    });
    assert_eq!(cluster.connected(0), [cluster[1].id()]);
    let info = cluster[1].run_ok(&["cluster", "info"]);
    info.prints("Certificate: valid, and the membership does not expire");
}

/// Certificates are not renewed while the issuer is down. Expired nodes report that, keep serving,
/// and recover automatically when the issuer returns.
#[test]
fn an_expired_node_reports_it_and_recovers_with_the_issuer() {
    let mut cluster = ProcessCluster::new(3);
    let ticket = cluster.invite(0, &["--open", "--expires", &format!("{BRIEF}s")]);
    cluster.join(1, &ticket).succeeds();
    cluster.join(2, &ticket).succeeds();
    cluster.wait_connected(&[0, 1, 2]);
    cluster[0].kill();
    let ends = [1, 2].map(|node| cluster[node].view().certificate_expires);
    let end = ends.into_iter().max().unwrap_or_default();
    assert!(end <= now() + BRIEF, "renewed before the issuer was gone");
    eventually(
        "the certificates to end",
        Duration::from_secs(2 * BRIEF),
        || (now() > end + 1).then_some(()),
    );
    // Existing connections stay up; certificates are checked on new ones.
    cluster[2].crash_and_restart();
    let expired = "certificate expired at";
    for (node, other) in [(1, 2), (2, 1)] {
        let id = cluster[other].id();
        let reason = soon("a reason", || match cluster.peer(node, &id)?.state {
            PeerState::Away { reason } => reason,
            _ => None,
        });
        assert!(reason.contains(expired), "{reason}");
        let cli = cluster[node].cli();
        cli.run_ok(&["peers"]).prints(expired);
        cli.run_ok(&["status"]).prints("Certificate: expired at");
        cli.run_ok(&["cluster", "info"]).prints("expired at");
        assert_eq!(cluster[node].get("/readyz").status, 200);
    }

    cluster[0].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    for node in [1, 2] {
        assert!(cluster[node].view().certificate_expires > now() + MONTH / 2);
        let status = cluster[node].run_ok(&["status"]);
        status.prints("Certificate: valid, and the membership does not expire");
    }
}

fn now() -> u64 {
    unix_time().as_secs()
}

/// How long a ticket is good, in seconds: enough to join with it on a busy machine, twice.
const BRIEF: u64 = 40;
const MONTH: u64 = 30 * 24 * 3600;
