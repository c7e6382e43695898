//! Answers the queries of peers.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::signed::Signed;

use crate::cluster::Mesh;
use crate::cluster::peer_exchange::{self, peers_for};
use crate::cluster::query::{Query, Reply};
use crate::keeper::replicate::fetch_copies;
use crate::service::Services;
use crate::service::pull_for_peer::pulled;
use crate::service::pushed_by::answer_pushed_by;
use crate::service::sign_for_peer::sign_for;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(super) async fn answer(
    services: &Arc<Services>,
    mesh: Arc<Mesh>,
    from: NodeId,
    query: Query,
) -> Option<Reply> {
    Some(match query {
        Query::Hold { cache, .. } if !mesh.view.may_write(from, cache) => {
            Reply::Hold { accepted: 0 }
        }
        Query::Hold { cache, hashes } => Reply::Hold {
            accepted: fetch_copies(&mesh, cache, &hashes).await,
        },
        Query::PushedBy(question) => answer_pushed_by(&mesh, services, from, question).await?,
        Query::Store(query) => Reply::Store(services.sharing.answer(&mesh, from, query).await),
        Query::Pull(pull) => Reply::Pull(pulled(&mesh, services, from, pull).await),
        Query::Sign(request) => Reply::Sign(sign_for(&mesh, services, from, request).await),
        query => blocking(move || answer_blocking(&mesh, from, query)).await?,
    })
}

fn answer_blocking(mesh: &Arc<Mesh>, from: NodeId, query: Query) -> Option<Reply> {
    match query {
        Query::Paths { cache, hashes } => {
            let may = mesh.view.may_read(from, cache);
            let found = hashes.iter().map(|hash| {
                let local = mesh.local.caches.find_shared(&cache).filter(|_| may)?;
                mesh.announcer.path_record(&local, cache, hash).ok()?
            });
            Some(Reply::paths(found))
        }
        Query::PathToSign(hash) => Some(Reply::Paths(vec![mesh.signings.long_path(&hash)])),
        Query::Renew { certificate } => {
            let shown = Signed::decode(&certificate).ok();
            let next = shown.and_then(|shown| mesh.members.renew(from, &shown));
            Some(Reply::Renew(next.map(|next| next.encode().into())))
        }
        Query::Peers => {
            let peers = peers_for(from, &mesh.network.peers(), peer_exchange::lot());
            Some(Reply::Peers(peers))
        }
        Query::Promise { cache, hashes } => {
            Some(Reply::Promise(mesh.promise(from, cache, &hashes)))
        }
        Query::Blob { cache, key } => Some(Reply::Blob(mesh.blob_for(from, cache, &key))),
        Query::Clock => Some(Reply::Clock(unix_now())),
        Query::Vouch { cache, hashes } => Some(mesh.vouch(from, cache, &hashes)),
        Query::Damaged(packs) => {
            let shared = mesh.bucket.as_ref().filter(|_| mesh.is_writing_behind())?;
            shared.receive_suspects(packs).then_some(Reply::Damaged)
        }
        // Answered above or by the replica.
        Query::Hold { .. }
        | Query::PushedBy(_)
        | Query::Pull(_)
        | Query::Sign(_)
        | Query::Store(_)
        | Query::Sync(_) => None,
    }
}
