//! Measures substitution from the Nix stores of members.

use super::{GIGABIT, ResultRow, ServedNar, download, median, progress};
use crate::bench::timed;
use crate::http::Request;
use crate::nginx::NginxServer;
use crate::nix::NixClient;
use crate::seed::TestRng;
use crate::sharing::SharingCluster;
use crate::sys::temp_dir;

pub(in crate::bench) fn sharing(repeat: u32) -> Vec<ResultRow> {
    vec![copy(repeat), sleep(repeat), miss(repeat)]
}

fn copy(repeat: u32) -> ResultRow {
    progress("a path of 1 GB that does not compress");
    let mut sharing = SharingCluster::new(&["", ""]);
    let path = sharing.install(&[0], "large", &TestRng::new(1).bytes(1_000_000_000));
    let files = temp_dir();
    let to = format!("file://{}?compression=none", files.path().display());
    sharing.stores[0].copy_to(&to, &[&path]).succeeds();
    let network = sharing.nodes.network();
    (0..2).for_each(|host| network.limit(host, Some(GIGABIT)));
    let address = network.address(0);
    let nginx = network
        .netns(0)
        .enter(|| NginxServer::serve_at(address, files.path()));
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..repeat {
        // The owner's check of the NAR is part of each run.
        sharing.nodes[0].stop();
        sharing.nodes[0].start_again();
        sharing.await_offer(1, 1, &path);
        for (times, url) in [
            (&mut ours, sharing.nodes[1].url("main")),
            (&mut theirs, nginx.url()),
        ] {
            let nix = NixClient::empty().on_host_of(&sharing.nodes[1]);
            times.push(timed(|| nix.copy_from(&url, &[&path]).succeeds()));
        }
    }
    let what = "nix copy of 1 GB from a member's store, 1 Gbit/s";
    let row = ResultRow::new(what, median(ours), "s");
    row.against("nginx", median(theirs)).at_most(1.3)
}

fn sleep(repeat: u32) -> ResultRow {
    const LEN: usize = 128 << 20;
    let mut sharing = SharingCluster::new(&["", "", ""]);
    let path = sharing.install(&[0, 1], "large", &TestRng::new(2).bytes(LEN));
    sharing.nodes.network().limit(2, Some(GIGABIT));
    let nar = ServedNar {
        target: sharing.await_offer(2, 2, &path),
        len: LEN as u64,
    };
    let nodes = &sharing.nodes;
    download(nodes, 2, &nar, || ());
    let cost = |_| {
        let asleep = download(nodes, 2, &nar, || nodes[0].freeze());
        nodes[0].thaw();
        asleep - download(nodes, 2, &nar, || ())
    };
    let delay = median((0..repeat).map(cost).collect());
    ResultRow::new("delay when one of two sources sleeps halfway", delay, "s").at_most(1.0)
}

/// Two nodes of one cluster take turns, of which only the first uses filters.
fn miss(repeat: u32) -> ResultRow {
    let sharing = SharingCluster::new(&["", "", "take = false"]);
    sharing.await_offer(1, 1, &sharing.install(&[0], "small", b"small"));
    let mut clients = [1, 2].map(|node| (sharing.nodes[node].connect(), Vec::new()));
    for number in 0..400 * repeat {
        for (client, times) in &mut clients {
            let request = Request::get(&format!("/main/{number:032}.narinfo"));
            let miss = || assert_eq!(client.send(&request).expect("an answer").status, 404);
            times.push(timed(miss) * 1e6);
        }
    }
    let [with, without] = clients.map(|(_, times)| median(times));
    let row = ResultRow::new("a miss", with, "µs");
    row.against("without filters", without).at_most(1.05)
}
