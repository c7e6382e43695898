//! Tests of whole nodes in one process, and of the transfers between them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::bulk::BulkStream;
use attic_p2p::ids::ManifestId;
use attic_p2p::wire::HeldSections;
use attic_store::Store;
use futures::future::{BoxFuture, join};
use tokio::time::Instant;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::exchange::BanCause;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::spec::{DownloadPurpose, NarEncoding};
use crate::tests::world::{
    ServingMode, TestPeer, generous_deadline, noise, read, simulate_fast_transfer, slow_down,
    until, wait_for_sources,
};

mod adversaries;
mod again;
mod backlog;
mod bucket;
mod cached_references;
mod contents;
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
mod misses;
mod names;
mod outdated;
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
mod stop;
mod tokens;
mod vouched;
mod world;

/// A client, and peers that all hold the same NAR.
async fn client_and_holders(
    contents: &[u8],
    serving: Vec<ServingMode>,
) -> (TestPeer, Vec<TestPeer>, AnnouncedNar) {
    let client = TestPeer::start(1, ServingMode::Honestly).await;
    let mut holders = Vec::new();
    let mut announced = None;
    for (seed, serving) in (2..).zip(serving) {
        let holder = TestPeer::start(seed, serving).await;
        let here = holder.import(contents);
        client.connect(&holder).await;
        client.holders.add(&here, &holder);
        announced = Some(here);
        holders.push(holder);
    }
    (client, holders, announced.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nar_arrives_complete_and_unchanged() {
    for (name, len) in [("small", 10), ("some", 1 << 20), ("large", 24 << 20)] {
        let (client, holders, announced) =
            client_and_holders(&noise(name, len), vec![ServingMode::Honestly]).await;
        let fetched = client.fetch(&announced).await.unwrap();
        assert!(fetched == holders[0].frames(&announced), "{name}");
        until("stored", || client.stats().running == 0).await;
        assert!(client.frames(&announced) == fetched, "{name}: stored");
        let manifest = client.store.manifest(&announced.nar).unwrap().unwrap();
        assert_eq!(
            ManifestId::of(&manifest.encode()),
            announced.manifest,
            "{name}"
        );
        let stats = client.stats();
        assert_eq!((stats.running, stats.completed, stats.failed), (0, 1, 0));
        assert_eq!(
            client.fetcher.chunks.totals().arrived,
            announced.file.1,
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nar_of_equal_chunks_arrives() {
    let (client, holders, announced) =
        client_and_holders(&vec![0; 8 << 20], vec![ServingMode::Honestly]).await;
    let fetched = client.fetch(&announced).await.unwrap();
    assert!(fetched == holders[0].frames(&announced));
}

#[tokio::test(flavor = "multi_thread")]
async fn local_chunks_are_not_fetched() {
    let old = noise("shared", 8 << 20);
    let new = [&old[..], &noise("new", 1 << 20)].concat();
    let (client, holders, announced) = client_and_holders(&new, vec![ServingMode::Honestly]).await;
    client.import(&old);
    let fetched = client.fetch(&announced).await.unwrap();
    assert!(fetched == holders[0].frames(&announced));
    until("over", || client.stats().running == 0).await;
    let arrived = client.fetcher.chunks.totals().arrived;
    assert!(arrived < 3 << 20, "{arrived}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nix_store_is_searched_only_if_the_link_is_slow() {
    let (client, holders, first) =
        client_and_holders(&noise("first", 8 << 20), vec![ServingMode::Honestly]).await;
    let holder = &holders[0];
    let second = holder.import(&noise("second", 8 << 20));
    client.holders.add(&second, holder);
    let searches = || client.holders.nix_store_searches.load(Ordering::Relaxed);

    slow_down(&client.exchange, holder.node);
    client.fetch(&first).await.unwrap();
    assert_eq!(searches(), 1);

    let _transfer = simulate_fast_transfer(&client, holder);
    client.fetch(&second).await.unwrap();
    assert_eq!(searches(), 1);
}

/// If local chunks may not be reused, the whole NAR is fetched, and only chunks received from peers are served.
#[tokio::test(flavor = "multi_thread")]
async fn chunks_that_may_not_be_reused_are_refetched() {
    let contents = noise("others", 4 << 20);
    let serving = vec![ServingMode::By(adversaries::withhold_chunks)];
    let (client, _holders, announced) = client_and_holders(&contents, serving).await;
    client.import(&contents);
    client.holders.is_strict.store(true, Ordering::Relaxed);
    let handle = client.download(&announced);
    wait_for_sources(&handle, generous_deadline())
        .await
        .unwrap();
    let have = handle.available_sections();
    assert!(
        matches!(&have, HeldSections::Partial(have) if have.is_empty()),
        "{have:?}"
    );
    assert_eq!(handle.frame(0).unwrap(), None);

    let honest = TestPeer::start(9, ServingMode::Honestly).await;
    honest.import(&contents);
    client.connect(&honest).await;
    client.holders.add(&announced, &honest);
    handle.until_stored().await.unwrap();
    until("over", || client.stats().running == 0).await;
    let arrived = client.fetcher.chunks.totals().arrived;
    assert_eq!(arrived, announced.file.1);
}

#[tokio::test(flavor = "multi_thread")]
async fn four_sources_share_the_work() {
    let serving = (0..4).map(|_| ServingMode::Slowly(8 << 20)).collect();
    let (client, holders, announced) = client_and_holders(&noise("four", 16 << 20), serving).await;
    let fetched = client.fetch(&announced).await.unwrap();
    assert!(fetched == holders[0].frames(&announced));
    until("all sent", || {
        holders.iter().map(TestPeer::sent).sum::<u64>() >= fetched.len() as u64
    })
    .await;
    for holder in &holders {
        let sent = holder.sent();
        assert!(sent >= 1 << 20, "{sent} of {}", fetched.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_dies_is_replaced() {
    let serving = vec![ServingMode::Slowly(8 << 20), ServingMode::Slowly(8 << 20)];
    let (client, holders, announced) = client_and_holders(&noise("dies", 12 << 20), serving).await;
    let dies = async {
        until("under way", || holders[0].sent() > 1 << 20).await;
        holders[0].network.shutdown().await;
    };
    let (fetched, ()) = join(client.fetch(&announced), dies).await;
    assert!(fetched.unwrap() == holders[1].frames(&announced));
}

/// The response continues correctly from another provider.
#[tokio::test(flavor = "multi_thread")]
async fn a_provider_may_die_at_any_byte() {
    let deaths = std::env::var("ATTIC_NODE_TEST_KILLS");
    let deaths = deaths.map_or(24, |count| count.parse().expect("a number"));
    for seed in 0..deaths {
        let contents = noise(&format!("any byte {seed}"), 4 << 20);
        let serving = vec![ServingMode::Slowly(16 << 20), ServingMode::Slowly(16 << 20)];
        let (client, holders, announced) = client_and_holders(&contents, serving).await;
        let random = u64::from_le_bytes(noise(&format!("at {seed}"), 8).try_into().unwrap());
        let at = random % announced.file.1;
        let victim = seed % 2;
        let dies = async {
            until("under way", || client.received() >= at).await;
            holders[victim].network.shutdown().await;
        };
        let (fetched, ()) = join(client.fetch(&announced), dies).await;
        let fetched = fetched.unwrap_or_else(|error| panic!("seed {seed}, byte {at}: {error}"));
        assert!(
            fetched == holders[1 - victim].frames(&announced),
            "seed {seed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_last_source_aborts_after_a_correct_prefix() {
    let serving = vec![ServingMode::Slowly(8 << 20)];
    let (client, holders, announced) = client_and_holders(&noise("last", 12 << 20), serving).await;
    let handle = client.download(&announced);
    wait_for_sources(&handle, generous_deadline())
        .await
        .unwrap();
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
    assert!(holders[0].frames(&announced).starts_with(&sofar));
}

#[tokio::test(flavor = "multi_thread")]
async fn dishonest_peers_are_banned_and_the_data_is_correct() {
    type AdversaryFn = fn(BulkStream, Store) -> BoxFuture<'static, ()>;
    let lies: [(&str, AdversaryFn, BanCause); 5] = [
        ("flips", adversaries::flip_bits, BanCause::WrongBytes),
        ("swaps", adversaries::swap_chunks, BanCause::WrongBytes),
        ("cuts", adversaries::truncate_frames, BanCause::WrongBytes),
        ("floods", adversaries::flood_chunks, BanCause::Protocol),
        (
            "invents",
            adversaries::send_wrong_manifest,
            BanCause::WrongBytes,
        ),
    ];
    for (name, lie, cause) in lies {
        let (client, holders, announced) =
            client_and_holders(&noise(name, 6 << 20), vec![ServingMode::By(lie)]).await;
        let honest = TestPeer::start(9, ServingMode::Honestly).await;
        honest.import(&noise(name, 6 << 20));
        client.connect(&honest).await;
        let late = async {
            until(name, || client.exchange.ban_count(cause) > 0).await;
            client.holders.add(&announced, &honest);
        };
        let (fetched, ()) = join(client.fetch(&announced), late).await;
        assert!(fetched.unwrap() == honest.frames(&announced), "{name}");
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
    for lie in [adversaries::trickle_manifest, adversaries::restart_manifest] {
        let (client, _holders, mut announced) =
            client_and_holders(b"small", vec![ServingMode::By(lie)]).await;
        // Large enough for a manifest of several parts.
        announced.nar_size = 1 << 30;
        let outcome = wait_for_sources(&client.download(&announced), generous_deadline()).await;
        assert!(
            matches!(outcome, Err(DownloadError::Unavailable(_))),
            "{outcome:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_resumes_whenever_the_stream_of_its_only_holder_breaks() {
    let serving = vec![ServingMode::By(adversaries::break_first_streams)];
    let (client, holders, announced) =
        client_and_holders(&noise("resumed", 4 << 20), serving).await;
    assert!(client.fetch(&announced).await.unwrap() == holders[0].frames(&announced));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_read_access_gets_nothing() {
    let (client, holders, announced) =
        client_and_holders(&noise("secret", 1 << 20), vec![ServingMode::Honestly]).await;
    holders[0].access.closed.store(true, Ordering::Relaxed);
    let handle = client.download(&announced);
    let shortly = Instant::now() + Duration::from_millis(700);
    let outcome = wait_for_sources(&handle, shortly).await;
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
    let serving = vec![ServingMode::Slowly(1 << 20)];
    let (client, _holders, announced) = client_and_holders(&noise("left", 24 << 20), serving).await;
    let handle = client.download(&announced);
    wait_for_sources(&handle, generous_deadline())
        .await
        .unwrap();
    let other = client.fetcher.download(&announced, DownloadPurpose::Copy);
    drop(handle);
    until("goes on for the other", || client.received() > 1 << 20).await;
    drop(other);
    until("over", || client.stats().running == 0).await;
    // A download that nobody wants any more has not failed.
    let stats = client.stats();
    assert_eq!((stats.completed, stats.failed), (0, 0));
    let left = client.download(&announced);
    assert!(left.chunk_map().is_none(), "a download of its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_readers_share_a_download_and_one_may_leave() {
    let serving = vec![ServingMode::Slowly(8 << 20)];
    let (client, holders, announced) = client_and_holders(&noise("two", 8 << 20), serving).await;
    let leaves = async {
        let handle = client.download(&announced);
        wait_for_sources(&handle, generous_deadline())
            .await
            .unwrap();
        let mut reader = DownloadReader::new(handle, NarEncoding::Frames, 0..u64::MAX);
        reader.next().await.unwrap().unwrap().1
    };
    let (first, fetched) = join(leaves, client.fetch(&announced)).await;
    let expected = holders[0].frames(&announced);
    assert!(fetched.unwrap() == expected);
    assert!(expected.starts_with(&first));
    until("over", || client.stats().running == 0).await;
    let stats = client.stats();
    assert_eq!((stats.completed, stats.failed), (1, 0));
    assert_eq!(client.received(), expected.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_slices_of_the_complete_nar() {
    let serving = vec![ServingMode::Honestly];
    let (client, holders, announced) = client_and_holders(&noise("ranges", 6 << 20), serving).await;
    let expected = holders[0].frames(&announced);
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
        let handle = client.download(&announced);
        wait_for_sources(&handle, generous_deadline())
            .await
            .unwrap();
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
    let (one, holders, announced) =
        client_and_holders(&contents, vec![ServingMode::Slowly(4 << 20)]).await;
    let two = TestPeer::start(9, ServingMode::Honestly).await;
    two.connect(&holders[0]).await;
    two.connect(&one).await;
    two.holders.add(&announced, &holders[0]);
    // The fetchers discover each other only through the holder.
    let (first, second) = join(one.fetch(&announced), two.fetch(&announced)).await;
    let expected = holders[0].frames(&announced);
    assert!(first.unwrap() == expected && second.unwrap() == expected);
    let sent = holders[0].sent();
    assert!(sent < 3 * expected.len() as u64 / 2, "{sent}");
    until("both gave", || one.sent() > 1 << 20 && two.sent() > 1 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatch_with_the_announcement_fails_before_ready() {
    let (client, _holders, announced) =
        client_and_holders(&noise("announced", 1 << 20), vec![ServingMode::Honestly]).await;
    let (hash, size) = announced.file;
    let wrong = AnnouncedNar {
        file: (hash, size + 1),
        ..announced
    };
    let handle = client.download(&wrong);
    let outcome = wait_for_sources(&handle, generous_deadline()).await;
    assert!(
        matches!(outcome, Err(DownloadError::WrongManifest)),
        "{outcome:?}"
    );
}
