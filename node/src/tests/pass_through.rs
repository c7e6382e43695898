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

use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::download::active::Download;
use crate::download::error::DownloadError;
use crate::download::handle::DownloadHandle;
use crate::download::publish::PathPublication;
use crate::download::reader::DownloadReader;
use crate::download::remote::{NarTransfer, RemoteNar};
use crate::download::spec::{DownloadSpec, NarEncoding};
use crate::exchange::announced::AnnouncedNar;
use crate::http::body::Body;
use crate::http::nar;
use crate::http::state::HttpServer;
use crate::tests::holders;
use crate::tests::member::Member;
use crate::tests::world::{Peer, Serving, noise, read};

/// Two peers, the second of which has the NAR of a file.
async fn parted(contents: &[u8]) -> (Peer, Peer, AnnouncedNar) {
    let (client, mut holders, wanted) = holders(contents, vec![Serving::Honestly]).await;
    (client, holders.remove(0), wanted)
}

async fn pass_through(client: &Peer, wanted: &AnnouncedNar) -> DownloadHandle {
    let nar = client.fetcher.nar(wanted);
    client
        .fetcher
        .downloads
        .start_pass_through(nar)
        .await
        .unwrap()
}

fn plain(holder: &Peer, wanted: &AnnouncedNar) -> Vec<u8> {
    let nar = holder.store.open_nar(&wanted.nar).unwrap().unwrap();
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
        let (client, holder, wanted) = parted(&contents).await;
        let frames = holder.frames(&wanted);
        let plain = plain(&holder, &wanted);
        let reader = DownloadReader::new(
            pass_through(&client, &wanted).await,
            NarEncoding::Frames,
            0..u64::MAX,
        );
        assert!(read(reader).await.1.unwrap() == frames, "{name}");
        let reader = DownloadReader::new(
            pass_through(&client, &wanted).await,
            NarEncoding::Plain,
            0..u64::MAX,
        );
        assert!(read(reader).await.1.unwrap() == plain, "{name}");
        let size = frames.len() as u64;
        for range in [size - 1..size, size / 2..size / 2 + 1, size / 3..size] {
            let wanted_bytes = &frames[range.start as usize..range.end as usize];
            let reader = DownloadReader::new(
                pass_through(&client, &wanted).await,
                NarEncoding::Frames,
                range.clone(),
            );
            let part = read(reader).await.1.unwrap();
            assert!(part == wanted_bytes, "{name} {range:?}");
        }
        assert_eq!(client.store.usage().chunks, 0, "{name}");
        assert_eq!(client.store.nar(&wanted.nar).unwrap(), None, "{name}");
    }
}

/// A slow client must not cause unbounded buffering.
#[tokio::test(flavor = "multi_thread")]
async fn no_more_is_fetched_than_the_client_takes() {
    let (client, _holder, wanted) = parted(&noise("slow", 32 << 20)).await;
    let mut reader = DownloadReader::new(
        pass_through(&client, &wanted).await,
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
    assert_eq!(taken, wanted.file.1);
}

impl Member {
    async fn nar_of(
        &self,
        wanted: &AnnouncedNar,
        suffix: NarSuffix,
        range: &str,
    ) -> Response<Body> {
        let file = NarFile {
            suffix,
            ..NarFile::canonical(&wanted.nar)
        };
        let head = Request::get("/").header(RANGE, range).body(()).unwrap();
        let cache = self.cache("main");
        let wanted = nar::NarTarget { file, path: None };
        let server = HttpServer::new(&self.services);
        nar::get(&server, cache, wanted, &head.into_parts().0).await
    }
}

/// Regression: a full node reported ready but returned 404 for paths that only peers held.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_node_passes_nars_from_peers_through() {
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let one = Member::start().await;
    let two = Member::with(&small).await;
    one.admit(&two, "*", &[]).await;
    let (hash, wanted) = one.publish("main", 1, noise("room", 3 << 20)).await;
    two.until_known(wanted.cache, &hash).await;
    let record = Arc::new(two.cluster().view.path(wanted.cache, &hash).unwrap());
    let paths = Arc::clone(two.cluster().paths());
    let spec = paths.nar_for_copy(&two.cache("main"), record).spec();
    assert!(!paths.downloads.can_keep(&spec).await);
    assert_eq!(two.get_narinfo(hash).await.status(), StatusCode::OK);
    for (suffix, len) in [
        (NarSuffix::Zstd, wanted.file.1),
        (NarSuffix::Plain, wanted.nar_size),
    ] {
        let response = two.nar_of(&wanted, suffix, "bytes=100-").await;
        assert_eq!(response.status(), StatusCode::PARTIAL_CONTENT);
        let body = response.into_body().collect().await;
        let body = body.map_err(|error| error.to_string()).unwrap().to_bytes();
        assert_eq!(body.len() as u64, len - 100);
    }
    assert_eq!(two.services.local.store.nar(&wanted.nar).unwrap(), None);
}

/// Regression: slow readers took all memory, and the next client got a 404 after twenty seconds.
#[tokio::test]
async fn a_busy_node_lets_a_client_wait_and_never_answers_404() {
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let holder = Member::start().await;
    let busy = Member::with(&small).await;
    holder.admit(&busy, "*", &[]).await;
    let (hash, wanted) = holder.publish("main", 1, noise("busy", 5 << 20)).await;
    busy.until_known(wanted.cache, &hash).await;
    let record = Arc::new(busy.cluster().view.path(wanted.cache, &hash).unwrap());
    let paths = Arc::clone(busy.cluster().paths());
    let spec = paths.nar_for_copy(&busy.cache("main"), record).spec();
    let mut slow = Vec::new();
    while let Some(handle) =
        unconstrained(paths.downloads.start_pass_through(Arc::new(Stalled(spec)))).now_or_never()
    {
        slow.push(handle.unwrap());
    }

    let mut waiting = pin!(busy.nar_of(&wanted, NarSuffix::Plain, "bytes=0-"));
    for seconds in [100, 150] {
        let answer = timeout(Duration::from_millis(500), &mut waiting).await;
        assert!(answer.is_err(), "the client has not waited");
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    }
    assert_eq!(waiting.await.status(), StatusCode::SERVICE_UNAVAILABLE);
}

/// Regression: a client beyond the limit on transfers was refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_beyond_the_limit_on_transfers_gets_its_turn() {
    let (client, holder, wanted) = parted(&noise("turn", 1000)).await;
    let downloads = &client.fetcher.downloads;
    let mut stalled = Vec::new();
    while let Ok(handle) = downloads
        .start_pass_through(Arc::new(Stalled(client.fetcher.nar(&wanted).spec())))
        .await
    {
        stalled.push(handle);
    }
    let mut waiting = pin!(downloads.start_for_client(client.fetcher.nar(&wanted)));
    assert!(
        timeout(Duration::from_millis(200), &mut waiting)
            .await
            .is_err()
    );
    stalled.pop();
    let reader = DownloadReader::new(waiting.await.unwrap(), NarEncoding::Frames, 0..u64::MAX);
    assert!(read(reader).await.1.unwrap() == holder.frames(&wanted));
}

/// A NAR whose source never sends anything.
struct Stalled(DownloadSpec);

impl RemoteNar for Stalled {
    fn spec(&self) -> DownloadSpec {
        self.0
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        Box::new(Stalled(self.0))
    }

    fn publication(&self) -> BoxFuture<'_, Option<PathPublication>> {
        Box::pin(async { None })
    }
}

impl NarTransfer for Stalled {
    fn run<'a>(&'a mut self, _: &'a Arc<Download>) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(std::future::pending())
    }
}
