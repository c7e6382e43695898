//! Tests downloads from busy holders: they wait for a queued reply, but start no response while no chunk arrives.

use std::time::Duration;

use attic_p2p::fetch::WAIT_MAX;
use attic_p2p::wire::{CREDIT_WINDOW, ChunkRange, RequestPriority};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::cluster::exchange::request_stream::{DataRequest, ReplyData};
use crate::cluster::network::request::JoinSpeedTestQueue;
use crate::tests::member::{TestMember, founder_reader_outsider};
use crate::tests::world::{ServingMode, noise};
use crate::tests::{adversaries, client_and_holders};

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_whose_reply_is_queued_is_waited_for() {
    let (client, holders, announced) =
        client_and_holders(b"late", vec![ServingMode::By(adversaries::reply_late)]).await;
    assert!(client.fetch(&announced).await.unwrap() == holders[0].frames(&announced));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_tells_each_neighbour_its_queue_position() {
    let ([holder, first, second], _) = founder_reader_outsider().await;
    let queue_position = async |requester: &TestMember| {
        let cluster = requester.cluster();
        let reply = cluster.context.call(holder.id(), JoinSpeedTestQueue).await;
        reply.ok().map(|crowd| (crowd.others, crowd.ahead))
    };
    let polling = async {
        loop {
            let mut positions = [queue_position(&first).await, queue_position(&second).await];
            // On a busy machine, the first may have lost its position in the queue.
            positions.sort();
            if positions == [Some((1, 0)), Some((1, 1))] {
                break;
            }
        }
    };
    let told = timeout(Duration::from_secs(60), polling).await;
    assert!(told.is_ok(), "the two do not get a place each");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queued_request_is_served_after_hundreds_of_other_nars_were_opened() {
    let contents = noise("queued", CREDIT_WINDOW as usize + (4 << 20));
    let (client, holders, announced) =
        client_and_holders(&contents, vec![ServingMode::Honestly]).await;
    let holder = &holders[0];
    let count = holder
        .store
        .manifest(&announced.nar)
        .unwrap()
        .unwrap()
        .chunks()
        .len();
    let request = DataRequest::Chunks {
        object: announced.object(),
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

    let (listener, mut replies) = mpsc::channel(1);
    for number in 0..400_u32 {
        let query = DataRequest::Have(holder.import(&number.to_be_bytes()).object());
        let _call = client.exchange.send(holder.node, query, &listener);
        replies.recv().await.unwrap();
    }
    for _ in 0..count {
        let reply = chunks.recv().await.unwrap();
        assert!(matches!(reply.body, ReplyData::Chunk { .. }));
    }
}

mod long {
    use tokio::time::Instant;

    use super::*;
    use crate::fetch::download::error::DownloadError;
    use crate::fetch::download::reader::DownloadReader;
    use crate::fetch::download::spec::NarEncoding;

    /// As on a line that drops large packets. Nix 2.8 builds after a 404, and fails after a 200.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn no_response_begins_while_only_short_replies_arrive() {
        let serving = vec![ServingMode::By(adversaries::withhold_chunks)];
        let (client, _holders, announced) =
            client_and_holders(&noise("dropped", 1 << 20), serving).await;
        let mut reader =
            DownloadReader::new(client.download(&announced), NarEncoding::Plain, 0..u64::MAX);
        let started = reader.start(Instant::now() + WAIT_MAX).await;
        assert!(
            matches!(started, Err(DownloadError::Unavailable(_))),
            "{started:?}"
        );
    }
}
