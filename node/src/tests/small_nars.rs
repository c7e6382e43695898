//! Tests small NARs, which are transferred complete in reply to a single request.

use futures::future::{join, join_all};

use crate::exchange::BanCause;
use crate::tests::world::{ServingMode, TestPeer, noise, until};
use crate::tests::{adversaries, client_and_holders};

#[tokio::test(flavor = "multi_thread")]
async fn small_nars_need_no_other_request() {
    let serving = vec![ServingMode::By(adversaries::send_only_small_nars)];
    let (client, holders, _) = client_and_holders(b"", serving).await;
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
async fn the_sender_of_a_wrong_small_nar_is_banned_and_replaced() {
    let contents = noise("flipped", 1000);
    let (client, _liars, announced) =
        client_and_holders(&contents, vec![ServingMode::By(adversaries::flip_bits)]).await;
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
