//! Tests small NARs, which are transferred complete in reply to a single request.

use futures::future::{join, join_all};

use crate::exchange::BanCause;
use crate::tests::world::{Peer, Serving, noise, until};
use crate::tests::{adversaries, holders};

#[tokio::test(flavor = "multi_thread")]
async fn small_nars_need_no_other_request() {
    let serving = vec![Serving::By(adversaries::sends_only_whole)];
    let (client, holders, _) = holders(b"", serving).await;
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
    let (client, _liars, wanted) = holders(&contents, vec![Serving::By(adversaries::flips)]).await;
    let honest = Peer::start(9, Serving::Honestly).await;
    honest.import(&contents);
    client.connect(&honest).await;
    let late = async {
        until("the ban", || client.exchange.bans(BanCause::WrongBytes) > 0).await;
        client.holders.add(&wanted, &honest);
    };
    let (fetched, ()) = join(client.fetch(&wanted), late).await;
    assert!(fetched.unwrap() == honest.frames(&wanted));
}
