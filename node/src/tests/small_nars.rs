//! Tests small NARs, which are transferred complete in reply to a single request.

use futures::future::{join, join_all};

use crate::cluster::exchange::BanCause;
use crate::tests::world::{ServingMode, TestPeer, noise, simulate_fast_transfer, until};
use crate::tests::{adversaries, client_and_holders};

#[tokio::test(flavor = "multi_thread")]
async fn small_nars_need_no_other_request() {
    let serving = vec![ServingMode::By(adversaries::send_only_small_nars)];
    let (client, holders, _) = client_and_holders(b"", serving).await;
    client.until_link_is_short(&holders[0]).await;
    let nars: Vec<_> = (0..30)
        .map(|number| holders[0].import(&noise("small", number * 1000)))
        .collect();
    for nar in &nars {
        client.holders.add(nar, &holders[0]);
    }
    let fetched = join_all(nars.iter().map(|nar| client.fetch(nar))).await;
    until("all are stored", || client.stats().running == 0).await;
    for (nar, fetched) in nars.iter().zip(fetched) {
        assert!(fetched.unwrap() == holders[0].frames(nar));
        assert!(client.frames(nar) == holders[0].frames(nar));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_fast_link_a_nar_of_almost_4_mib_needs_no_other_request() {
    let serving = vec![ServingMode::By(adversaries::send_only_small_nars)];
    let contents = noise("medium", 4_000_000);
    let (client, holders, announced) = client_and_holders(&contents, serving).await;
    let _transfer = simulate_fast_transfer(&client, &holders[0]);
    assert!(client.fetch(&announced).await.unwrap() == holders[0].frames(&announced));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sender_of_a_wrong_small_nar_is_banned_and_replaced() {
    assert_wrong_sender_is_replaced(1000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_frame_after_accepted_ones_does_not_fail_the_download() {
    assert_wrong_sender_is_replaced(2_000_000).await;
}

async fn assert_wrong_sender_is_replaced(len: usize) {
    let contents = noise("flipped", len);
    let serving = vec![ServingMode::By(adversaries::damage_last_frame)];
    let (client, liars, announced) = client_and_holders(&contents, serving).await;
    let _transfer = simulate_fast_transfer(&client, &liars[0]);
    let honest = TestPeer::start(9, ServingMode::Honestly).await;
    honest.import(&contents);
    client.connect(&honest).await;
    let late = async {
        until("the ban", || {
            client.exchange.ban_count(BanCause::WrongBytes) > 0
        })
        .await;
        client.holders.add(&announced, &honest);
    };
    let (fetched, ()) = join(client.fetch(&announced), late).await;
    assert!(fetched.unwrap() == honest.frames(&announced));
}
