//! Tests of whole nodes in one process, and of the transfers between them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::bulk::BulkStream;
use attic_p2p::ids::ManifestId;
use attic_p2p::wire::Have;
use attic_store::Store;
use futures::future::{BoxFuture, join};
use tokio::time::Instant;

use crate::download::error::DownloadError;
use crate::download::reader::DownloadReader;
use crate::download::spec::{NarEncoding, Purpose};
use crate::exchange::BanCause;
use crate::exchange::announced::AnnouncedNar;
use crate::tests::world::{Peer, Serving, available, noise, read, soon, until};

mod adversaries;
mod again;
mod backlog;
mod bucket;
mod crowds;
mod deltas;
mod escrow;
mod following;
mod frames;
mod full_disk;
mod jobs;
mod lifetimes;
mod long_paths;
mod losses;
mod member;
mod names;
mod own_builds;
mod parsers;
mod pass_through;
mod pause;
mod private;
mod provenance;
mod quarantine;
mod quota;
mod required_keys;
mod secrecy;
mod signing;
mod small_nars;
mod start;
mod tokens;
mod vouched;
mod world;

/// A client, and peers that all hold the same NAR.
async fn holders(contents: &[u8], serving: Vec<Serving>) -> (Peer, Vec<Peer>, AnnouncedNar) {
    let client = Peer::start(1, Serving::Honestly).await;
    let mut holders = Vec::new();
    let mut wanted = None;
    for (seed, serving) in (2..).zip(serving) {
        let holder = Peer::start(seed, serving).await;
        let here = holder.import(contents);
        client.connect(&holder).await;
        client.holders.add(&here, &holder);
        wanted = Some(here);
        holders.push(holder);
    }
    (client, holders, wanted.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nar_arrives_whole_and_is_the_same_bytes() {
    for (name, len) in [("small", 10), ("some", 1 << 20), ("large", 24 << 20)] {
        let (client, holders, wanted) = holders(&noise(name, len), vec![Serving::Honestly]).await;
        let fetched = client.fetch(&wanted).await.unwrap();
        assert!(fetched == holders[0].frames(&wanted), "{name}");
        until("stored", || client.stats().running == 0).await;
        assert!(client.frames(&wanted) == fetched, "{name}: stored");
        let manifest = client.store.manifest(&wanted.nar).unwrap().unwrap();
        assert_eq!(
            ManifestId::of(&manifest.encode()),
            wanted.manifest,
            "{name}"
        );
        let stats = client.stats();
        assert_eq!((stats.running, stats.completed, stats.failed), (0, 1, 0));
        assert_eq!(
            client.fetcher.chunks.totals().arrived,
            wanted.file.1,
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nar_of_equal_chunks_arrives() {
    let (client, holders, wanted) = holders(&vec![0; 8 << 20], vec![Serving::Honestly]).await;
    let fetched = client.fetch(&wanted).await.unwrap();
    assert!(fetched == holders[0].frames(&wanted));
}

#[tokio::test(flavor = "multi_thread")]
async fn local_chunks_are_not_fetched() {
    let old = noise("shared", 8 << 20);
    let new = [&old[..], &noise("new", 1 << 20)].concat();
    let (client, holders, wanted) = holders(&new, vec![Serving::Honestly]).await;
    client.import(&old);
    let fetched = client.fetch(&wanted).await.unwrap();
    assert!(fetched == holders[0].frames(&wanted));
    until("over", || client.stats().running == 0).await;
    let arrived = client.fetcher.chunks.totals().arrived;
    assert!(arrived < 3 << 20, "{arrived}");
}

/// If local chunks may not be reused, the whole NAR is fetched, and only chunks received from
/// peers are served.
#[tokio::test(flavor = "multi_thread")]
async fn chunks_that_may_not_be_reused_are_refetched() {
    let contents = noise("others", 4 << 20);
    let serving = vec![Serving::By(adversaries::withholds)];
    let (client, _holders, wanted) = holders(&contents, serving).await;
    client.import(&contents);
    client.holders.is_strict.store(true, Ordering::Relaxed);
    let handle = client.download(&wanted);
    available(&handle, soon()).await.unwrap();
    let have = handle.available_sections();
    assert!(
        matches!(&have, Have::Partial(have) if have.is_empty()),
        "{have:?}"
    );
    assert_eq!(handle.frame(0).unwrap(), None);

    let honest = Peer::start(9, Serving::Honestly).await;
    honest.import(&contents);
    client.connect(&honest).await;
    client.holders.add(&wanted, &honest);
    handle.until_stored().await.unwrap();
    until("over", || client.stats().running == 0).await;
    let arrived = client.fetcher.chunks.totals().arrived;
    assert_eq!(arrived, wanted.file.1);
}

#[tokio::test(flavor = "multi_thread")]
async fn four_sources_share_the_work() {
    let serving = (0..4).map(|_| Serving::Slowly(8 << 20)).collect();
    let (client, holders, wanted) = holders(&noise("four", 16 << 20), serving).await;
    let fetched = client.fetch(&wanted).await.unwrap();
    assert!(fetched == holders[0].frames(&wanted));
    until("all sent", || {
        holders.iter().map(Peer::sent).sum::<u64>() >= fetched.len() as u64
    })
    .await;
    for holder in &holders {
        let sent = holder.sent();
        assert!(sent >= 1 << 20, "{sent} of {}", fetched.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_dies_is_replaced() {
    let serving = vec![Serving::Slowly(8 << 20), Serving::Slowly(8 << 20)];
    let (client, holders, wanted) = holders(&noise("dies", 12 << 20), serving).await;
    let dies = async {
        until("under way", || holders[0].sent() > 1 << 20).await;
        holders[0].network.shutdown().await;
    };
    let (fetched, ()) = join(client.fetch(&wanted), dies).await;
    assert!(fetched.unwrap() == holders[1].frames(&wanted));
}

/// The response continues correctly from another provider.
#[tokio::test(flavor = "multi_thread")]
async fn a_provider_may_die_at_any_byte() {
    let deaths = std::env::var("ATTIC_NODE_TEST_KILLS");
    let deaths = deaths.map_or(24, |count| count.parse().expect("a number"));
    for seed in 0..deaths {
        let contents = noise(&format!("any byte {seed}"), 4 << 20);
        let serving = vec![Serving::Slowly(16 << 20), Serving::Slowly(16 << 20)];
        let (client, holders, wanted) = holders(&contents, serving).await;
        let random = u64::from_le_bytes(noise(&format!("at {seed}"), 8).try_into().unwrap());
        let at = random % wanted.file.1;
        let victim = seed % 2;
        let dies = async {
            until("under way", || client.received() >= at).await;
            holders[victim].network.shutdown().await;
        };
        let (fetched, ()) = join(client.fetch(&wanted), dies).await;
        let fetched = fetched.unwrap_or_else(|error| panic!("seed {seed}, byte {at}: {error}"));
        assert!(
            fetched == holders[1 - victim].frames(&wanted),
            "seed {seed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_last_source_aborts_after_a_correct_prefix() {
    let serving = vec![Serving::Slowly(8 << 20)];
    let (client, holders, wanted) = holders(&noise("last", 12 << 20), serving).await;
    let handle = client.download(&wanted);
    available(&handle, soon()).await.unwrap();
    let reader = DownloadReader::new(handle, NarEncoding::Frames, 0..u64::MAX);
    let dies = async {
        until("under way", || client.received() > 2 << 20).await;
        holders[0].network.shutdown().await;
    };
    let ((sofar, outcome), ()) = join(read(reader), dies).await;
    assert!(
        matches!(outcome, Err(DownloadError::Unavailable(_))),
        "{outcome:?}"
    );
    assert!(holders[0].frames(&wanted).starts_with(&sofar));
}

#[tokio::test(flavor = "multi_thread")]
async fn dishonest_peers_are_banned_and_the_data_is_correct() {
    type Adversary = fn(BulkStream, Store) -> BoxFuture<'static, ()>;
    let lies: [(&str, Adversary, BanCause); 5] = [
        ("flips", adversaries::flips, BanCause::WrongBytes),
        ("swaps", adversaries::swaps, BanCause::WrongBytes),
        ("cuts", adversaries::cuts, BanCause::WrongBytes),
        ("floods", adversaries::floods, BanCause::Protocol),
        ("invents", adversaries::invents, BanCause::WrongBytes),
    ];
    for (name, lie, cause) in lies {
        let (client, holders, wanted) =
            holders(&noise(name, 6 << 20), vec![Serving::By(lie)]).await;
        let honest = Peer::start(9, Serving::Honestly).await;
        honest.import(&noise(name, 6 << 20));
        client.connect(&honest).await;
        let late = async {
            until(name, || client.exchange.bans(cause) > 0).await;
            client.holders.add(&wanted, &honest);
        };
        let (fetched, ()) = join(client.fetch(&wanted), late).await;
        assert!(fetched.unwrap() == honest.frames(&wanted), "{name}");
        until(name, || {
            let status = client.network.status();
            status.bans.iter().any(|ban| ban.node == holders[0].node)
        })
        .await;
        let bans = client.network.status();
        assert_eq!(bans.bans.len(), 1, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_never_completes_a_manifest_does_not_prolong_a_download() {
    for lie in [adversaries::drips, adversaries::starts_over] {
        let (client, _holders, mut wanted) = holders(b"small", vec![Serving::By(lie)]).await;
        // Large enough for a manifest of several parts.
        wanted.nar_size = 1 << 30;
        let outcome = available(&client.download(&wanted), soon()).await;
        assert!(
            matches!(outcome, Err(DownloadError::Unavailable(_))),
            "{outcome:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_resumes_whenever_the_stream_of_its_only_holder_breaks() {
    let serving = vec![Serving::By(adversaries::changes_routes)];
    let (client, holders, wanted) = holders(&noise("resumed", 4 << 20), serving).await;
    assert!(client.fetch(&wanted).await.unwrap() == holders[0].frames(&wanted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_read_access_gets_nothing() {
    let (client, holders, wanted) =
        holders(&noise("secret", 1 << 20), vec![Serving::Honestly]).await;
    holders[0].access.closed.store(true, Ordering::Relaxed);
    let handle = client.download(&wanted);
    let shortly = Instant::now() + Duration::from_millis(700);
    let outcome = available(&handle, shortly).await;
    assert!(
        matches!(outcome, Err(DownloadError::Timeout)),
        "{outcome:?}"
    );
    assert!(handle.chunk_map().is_none());
    assert_eq!(client.received(), 0);
    let outcome = handle.until_stored().await;
    assert!(
        matches!(outcome, Err(DownloadError::Unavailable(_))),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_without_handles_ends() {
    let serving = vec![Serving::Slowly(1 << 20)];
    let (client, _holders, wanted) = holders(&noise("left", 24 << 20), serving).await;
    let handle = client.download(&wanted);
    available(&handle, soon()).await.unwrap();
    let other = client.fetcher.download(&wanted, Purpose::Copy);
    drop(handle);
    until("goes on for the other", || client.received() > 1 << 20).await;
    drop(other);
    until("over", || client.stats().running == 0).await;
    // A download that nobody wants any more has not failed.
    let stats = client.stats();
    assert_eq!((stats.completed, stats.failed), (0, 0));
    let left = client.download(&wanted);
    assert!(left.chunk_map().is_none(), "a download of its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_readers_share_a_download_and_one_may_leave() {
    let serving = vec![Serving::Slowly(8 << 20)];
    let (client, holders, wanted) = holders(&noise("two", 8 << 20), serving).await;
    let leaves = async {
        let handle = client.download(&wanted);
        available(&handle, soon()).await.unwrap();
        let mut reader = DownloadReader::new(handle, NarEncoding::Frames, 0..u64::MAX);
        reader.next().await.unwrap().unwrap().1
    };
    let (first, fetched) = join(leaves, client.fetch(&wanted)).await;
    let expected = holders[0].frames(&wanted);
    assert!(fetched.unwrap() == expected);
    assert!(expected.starts_with(&first));
    until("over", || client.stats().running == 0).await;
    let stats = client.stats();
    assert_eq!((stats.completed, stats.failed), (1, 0));
    assert_eq!(client.received(), expected.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_slices_of_the_whole() {
    let serving = vec![Serving::Honestly];
    let (client, holders, wanted) = holders(&noise("ranges", 6 << 20), serving).await;
    let expected = holders[0].frames(&wanted);
    let size = expected.len() as u64;
    let ranges = [
        0..1,
        0..size,
        1..2,
        100_000..3_000_000,
        size - 1..size,
        size - 500_000..u64::MAX,
        5..5,
        size..u64::MAX,
    ];
    for range in ranges {
        // Joins the first download or, once that is stored, starts one with all chunks local.
        let handle = client.download(&wanted);
        available(&handle, soon()).await.unwrap();
        let part = read(DownloadReader::new(
            handle,
            NarEncoding::Frames,
            range.clone(),
        ))
        .await;
        let clipped = range.start.min(size) as usize..range.end.min(size) as usize;
        assert!(part.1.unwrap() == expected[clipped], "{range:?}");
    }
    assert_eq!(client.received(), size);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_fetchers_exchange_chunks() {
    let contents = noise("trade", 16 << 20);
    let (one, holders, wanted) = holders(&contents, vec![Serving::Slowly(4 << 20)]).await;
    let two = Peer::start(9, Serving::Honestly).await;
    two.connect(&holders[0]).await;
    two.connect(&one).await;
    two.holders.add(&wanted, &holders[0]);
    // The fetchers discover each other only through the holder.
    let (first, second) = join(one.fetch(&wanted), two.fetch(&wanted)).await;
    let expected = holders[0].frames(&wanted);
    assert!(first.unwrap() == expected && second.unwrap() == expected);
    let sent = holders[0].sent();
    assert!(sent < 3 * expected.len() as u64 / 2, "{sent}");
    until("both gave", || one.sent() > 1 << 20 && two.sent() > 1 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatch_with_the_announcement_fails_before_ready() {
    let (client, _holders, wanted) =
        holders(&noise("announced", 1 << 20), vec![Serving::Honestly]).await;
    let (hash, size) = wanted.file;
    let wrong = AnnouncedNar {
        file: (hash, size + 1),
        ..wanted
    };
    let handle = client.download(&wrong);
    let outcome = available(&handle, soon()).await;
    assert!(
        matches!(outcome, Err(DownloadError::WrongManifest)),
        "{outcome:?}"
    );
}
