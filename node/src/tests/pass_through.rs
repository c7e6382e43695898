//! Tests NARs that a node streams to its client without storing them, because it has no space for them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::header::RANGE;
use hyper::{Request, Response, StatusCode};
use tokio::task::unconstrained;
use tokio::time::{sleep, timeout};

use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::fetch::download::active::Download;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::publish::PathToPublish;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadSpec, NarEncoding};
use crate::http::body::Body;
use crate::http::nar;
use crate::http::state::HttpServer;
use crate::tests::client_and_holders;
use crate::tests::member::TestMember;
use crate::tests::world::{ServingMode, TestPeer, noise, read};

/// Two peers, the second of which has the NAR of a file.
async fn client_and_holder(contents: &[u8]) -> (TestPeer, TestPeer, AnnouncedNar) {
    let (client, mut holders, announced) =
        client_and_holders(contents, vec![ServingMode::Honestly]).await;
    (client, holders.remove(0), announced)
}

async fn pass_through(client: &TestPeer, announced: &AnnouncedNar) -> DownloadHandle {
    let nar = client.fetcher.nar(announced);
    client
        .fetcher
        .downloads
        .start_pass_through(nar)
        .await
        .unwrap()
}

fn plain(holder: &TestPeer, announced: &AnnouncedNar) -> Vec<u8> {
    let nar = holder.store.open_nar(&announced.nar).unwrap().unwrap();
    let mut blocks = nar.plain(0..u64::MAX);
    let mut out = Vec::new();
    while let Some(block) = blocks.next_block().unwrap() {
        out.extend_from_slice(&block);
    }
    out
}

#[tokio::test(flavor = "multi_thread")]
async fn passed_through_nars_are_correct_in_both_encodings_and_not_stored() {
    let twice = noise("twice", 3 << 20).repeat(2);
    for (name, contents) in [
        ("small", noise("small", 10)),
        ("large", noise("large", 12 << 20)),
        ("equal chunks", vec![0; 6 << 20]),
        ("twice the same", twice),
    ] {
        let (client, holder, announced) = client_and_holder(&contents).await;
        let frames = holder.frames(&announced);
        let plain = plain(&holder, &announced);
        let reader = DownloadReader::new(
            pass_through(&client, &announced).await,
            NarEncoding::Frames,
            0..u64::MAX,
        );
        assert!(read(reader).await.1.unwrap() == frames, "{name}");
        let reader = DownloadReader::new(
            pass_through(&client, &announced).await,
            NarEncoding::Plain,
            0..u64::MAX,
        );
        assert!(read(reader).await.1.unwrap() == plain, "{name}");
        let size = frames.len() as u64;
        for range in [size - 1..size, size / 2..size / 2 + 1, size / 3..size] {
            let expected_bytes = &frames[range.start as usize..range.end as usize];
            let reader = DownloadReader::new(
                pass_through(&client, &announced).await,
                NarEncoding::Frames,
                range.clone(),
            );
            let part = read(reader).await.1.unwrap();
            assert!(part == expected_bytes, "{name} {range:?}");
        }
        assert_eq!(client.store.usage().chunks, 0, "{name}");
        assert_eq!(client.store.nar(&announced.nar).unwrap(), None, "{name}");
    }
}

/// A slow client must not cause unbounded buffering.
#[tokio::test(flavor = "multi_thread")]
async fn no_more_is_fetched_than_the_client_takes() {
    let (client, _holder, announced) = client_and_holder(&noise("slow", 32 << 20)).await;
    let mut reader = DownloadReader::new(
        pass_through(&client, &announced).await,
        NarEncoding::Frames,
        0..u64::MAX,
    );
    let mut taken = 0;
    while let Some((_, block)) = reader.next().await.unwrap() {
        taken += block.len() as u64;
        if taken < 2 << 20 {
            // Time enough for a peer on the same machine to send all of it.
            sleep(Duration::from_millis(10)).await;
        }
        assert!(
            client.received() <= taken + (12 << 20),
            "{} {taken}",
            client.received()
        );
    }
    assert_eq!(taken, announced.file.1);
}

impl TestMember {
    async fn nar_of(
        &self,
        announced: &AnnouncedNar,
        suffix: NarSuffix,
        range: &str,
    ) -> Response<Body> {
        let file = NarFileName {
            suffix,
            ..NarFileName::canonical(&announced.nar)
        };
        let head = Request::get("/").header(RANGE, range).body(()).unwrap();
        let cache = self.cache("main");
        let server = HttpServer::new(&self.services);
        nar::get(&server, cache, file, None, &head.into_parts().0).await
    }
}

/// Regression: a full node reported ready but returned 404 for paths that only peers held.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_node_passes_nars_from_peers_through() {
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let one = TestMember::start().await;
    let two = TestMember::with(&small).await;
    one.admit(&two, "*", &[]).await;
    let (hash, announced) = one.publish("main", 1, noise("room", 3 << 20)).await;
    two.until_known(announced.cache, &hash).await;
    let record = Arc::new(
        two.cluster()
            .context
            .view
            .path(announced.cache, &hash)
            .unwrap(),
    );
    let paths = Arc::clone(&two.cluster().sources.paths);
    let nar = paths.nar_for_copy(&two.cache("main"), record);
    assert!(!paths.can_keep(&*nar).await);
    assert_eq!(two.get_narinfo(hash).await.status(), StatusCode::OK);
    for (suffix, len) in [
        (NarSuffix::Zstd, announced.file.1),
        (NarSuffix::Plain, announced.nar_size),
    ] {
        let response = two.nar_of(&announced, suffix, "bytes=100-").await;
        assert_eq!(response.status(), StatusCode::PARTIAL_CONTENT);
        let body = response.into_body().collect().await;
        let body = body.map_err(|error| error.to_string()).unwrap().to_bytes();
        assert_eq!(body.len() as u64, len - 100);
    }
    assert_eq!(two.services.local.store.nar(&announced.nar).unwrap(), None);
}

/// Regression: slow readers took all memory, and the next client got a 404 after twenty seconds.
#[tokio::test]
async fn a_busy_node_lets_a_client_wait_and_never_returns_404() {
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let holder = TestMember::start().await;
    let busy = TestMember::with(&small).await;
    holder.admit(&busy, "*", &[]).await;
    let (hash, announced) = holder.publish("main", 1, noise("busy", 5 << 20)).await;
    busy.until_known(announced.cache, &hash).await;
    let record = Arc::new(
        busy.cluster()
            .context
            .view
            .path(announced.cache, &hash)
            .unwrap(),
    );
    let paths = Arc::clone(&busy.cluster().sources.paths);
    let spec = paths.nar_for_copy(&busy.cache("main"), record).spec();
    let downloads = &busy.services.resolver.downloads;
    let mut slow = Vec::new();
    while let Some(handle) =
        unconstrained(downloads.start_pass_through(Arc::new(StalledNar(spec)))).now_or_never()
    {
        slow.push(handle.unwrap());
    }

    let mut waiting = pin!(busy.nar_of(&announced, NarSuffix::Plain, "bytes=0-"));
    for seconds in [100, 150] {
        let response = timeout(Duration::from_millis(500), &mut waiting).await;
        assert!(response.is_err(), "the client has not waited");
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    }
    assert_eq!(waiting.await.status(), StatusCode::SERVICE_UNAVAILABLE);
}

/// Regression: a client beyond the limit on transfers was refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_beyond_the_limit_on_transfers_gets_its_turn() {
    let (client, holder, announced) = client_and_holder(&noise("turn", 1000)).await;
    let downloads = &client.fetcher.downloads;
    let mut stalled = Vec::new();
    while let Ok(handle) = downloads
        .start_pass_through(Arc::new(StalledNar(client.fetcher.nar(&announced).spec())))
        .await
    {
        stalled.push(handle);
    }
    let mut waiting = pin!(downloads.start_for_client(client.fetcher.nar(&announced)));
    assert!(
        timeout(Duration::from_millis(200), &mut waiting)
            .await
            .is_err()
    );
    stalled.pop();
    let reader = DownloadReader::new(waiting.await.unwrap(), NarEncoding::Frames, 0..u64::MAX);
    assert!(read(reader).await.1.unwrap() == holder.frames(&announced));
}

/// A NAR whose source never sends anything.
struct StalledNar(DownloadSpec);

impl RemoteNar for StalledNar {
    fn spec(&self) -> DownloadSpec {
        self.0
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        Box::new(Self(self.0))
    }

    fn publication(&self) -> BoxFuture<'_, Option<PathToPublish>> {
        Box::pin(async { None })
    }
}

impl NarTransfer for StalledNar {
    fn run<'a>(&'a mut self, _: &'a Arc<Download>) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(std::future::pending())
    }
}
