//! Tests downloads from busy holders: they wait for a queued reply, but start no response while no chunk arrives.

use std::time::Duration;

use attic_p2p::fetch::WAIT_MAX;
use attic_p2p::wire::{CREDIT_WINDOW, ChunkRange, RequestPriority};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::cluster::network::request::EnterCrowd;
use crate::exchange::link::{Request, ResponseBody};
use crate::tests::member::{Member, parted};
use crate::tests::world::{Serving, noise};
use crate::tests::{adversaries, holders};

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_whose_answer_is_queued_is_waited_for() {
    let (client, holders, wanted) =
        holders(b"late", vec![Serving::By(adversaries::is_crowded)]).await;
    assert!(client.fetch(&wanted).await.unwrap() == holders[0].frames(&wanted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_tells_each_neighbour_its_place_in_the_crowd() {
    let ([holder, first, second], _) = parted().await;
    let place = async |asker: &Member| {
        let cluster = asker.cluster();
        let answer = cluster.context.call(holder.id(), EnterCrowd).await;
        answer.ok().map(|crowd| (crowd.others, crowd.ahead))
    };
    let asking = async {
        loop {
            let mut places = [place(&first).await, place(&second).await];
            // On a busy machine, the first may have lost its position in the queue.
            places.sort();
            if places == [Some((1, 0)), Some((1, 1))] {
                break;
            }
        }
    };
    let told = timeout(Duration::from_secs(60), asking).await;
    assert!(told.is_ok(), "the two do not get a place each");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queued_request_is_served_after_hundreds_of_other_nars_were_opened() {
    let contents = noise("queued", CREDIT_WINDOW as usize + (4 << 20));
    let (client, holders, wanted) = holders(&contents, vec![Serving::Honestly]).await;
    let holder = &holders[0];
    let count = holder
        .store
        .manifest(&wanted.nar)
        .unwrap()
        .unwrap()
        .chunks()
        .len();
    let request = Request::Chunks {
        object: wanted.object(),
        ranges: vec![ChunkRange {
            first: 0,
            count: count as u32,
        }],
        priority: RequestPriority::Client,
        deadline: WAIT_MAX,
        base: None,
    };
    // Chunks that lie here return no credit, so the last ones stay queued at the holder.
    let (listener, mut chunks) = mpsc::channel(count);
    let _call = client.exchange.send(holder.node, request, &listener);

    let (listener, mut answers) = mpsc::channel(1);
    for number in 0..400_u32 {
        let query = Request::Have(holder.import(&number.to_be_bytes()).object());
        let _call = client.exchange.send(holder.node, query, &listener);
        answers.recv().await.unwrap();
    }
    for _ in 0..count {
        let answer = chunks.recv().await.unwrap();
        assert!(matches!(answer.body, ResponseBody::Chunk { .. }));
    }
}

mod long {
    use tokio::time::Instant;

    use super::*;
    use crate::download::error::DownloadError;
    use crate::download::reader::DownloadReader;
    use crate::download::spec::NarEncoding;

    /// As on a line that drops large packets. Nix 2.8 builds after a 404, and fails after a 200.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn no_response_begins_while_only_short_answers_arrive() {
        let serving = vec![Serving::By(adversaries::withholds)];
        let (client, _holders, wanted) = holders(&noise("dropped", 1 << 20), serving).await;
        let mut reader =
            DownloadReader::new(client.download(&wanted), NarEncoding::Plain, 0..u64::MAX);
        let started = reader.start(Instant::now() + WAIT_MAX).await;
        assert!(
            matches!(started, Err(DownloadError::Unavailable(_))),
            "{started:?}"
        );
    }
}
