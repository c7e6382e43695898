//! Tests how paused members serve and relay. None of them shares a Nix store.

use serde_json::json;

use crate::fetch::download::spec::DownloadPurpose;
use crate::tests::member::TestMember;
use crate::tests::world::{TestFetcher, noise, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_member_serves_only_what_no_other_has() {
    let laptop = TestMember::start().await;
    let server = TestMember::start().await;
    let reader = TestMember::start().await;
    laptop.post("/cluster/init", json!({})).await;
    laptop.admit(&server, "*", &["*"]).await;
    laptop.admit(&reader, "*", &[]).await;
    server.until_signer(laptop.cache_id("main")).await;
    let (_, common) = laptop.publish("main", 1, noise("common", 2 << 20)).await;
    server.publish("main", 2, noise("common", 2 << 20)).await;
    let (_, sole) = laptop.publish("main", 3, noise("sole", 1000)).await;
    laptop
        .post("/nix-store", json!({ "pause": { "seconds": null } }))
        .await;
    let paused = laptop.cluster().context.me;
    let cluster = reader.cluster();
    until("the pause is known", || {
        cluster.context.view.is_paused(paused)
    })
    .await;

    for (nar, holders) in [(common, 2), (sole, 1)] {
        until("the holders are known", || {
            cluster.member.finder.holders(&nar.nar).len() == holders
        })
        .await;
        let download = TestFetcher::of(&reader.services).download(&nar, DownloadPurpose::Client);
        download.until_verified().await.unwrap();
        assert_eq!(
            cluster
                .context
                .exchange
                .traffic()
                .for_peer(&paused)
                .received
                > 0,
            holders == 1
        );
    }
    laptop.post("/nix-store", json!("resume")).await;
    until("the pause is over", || {
        !cluster.context.view.is_paused(paused)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_or_limited_member_is_spared_as_a_relay_unless_it_was_made_one() {
    let hook = ("nix-store.pause-when", "true");
    for (settings, expected) in [
        (vec![], (false, false)),
        (vec![hook], (true, true)),
        (vec![("mesh.upload-rate-max", "1 MB")], (false, true)),
        (vec![hook, ("mesh.relay-server", "true")], (true, false)),
    ] {
        let member = TestMember::with(&settings).await;
        member.post("/cluster/init", json!({})).await;
        let view = member.cluster().context.view.clone();
        let is_announced = || {
            view.directory().presence(view.me).is_some_and(|presence| {
                (presence.is_paused, presence.is_spared_as_relay) == expected
            })
        };
        until(&format!("the sign of life for {settings:?}"), is_announced).await;
    }
}
