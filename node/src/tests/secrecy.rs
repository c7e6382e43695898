//! Tests that a caller without rights gets the same responses with and without private data.
//!
//! The routes come from the router and the queries from their type, so that a new one is either
//! covered or fails these tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use attic_p2p::builds::claims::ClaimReport;
use attic_p2p::ids::CacheId;
use attic_p2p::record::NarTag;
use attic_p2p::wire::DeltaBaseName;
use attic_store::delta::BaseRegion;
use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::nar_file::NarFileName;
use crate::cluster::network::nix_store_query::NixStoreQuery;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::{
    BucketServeRequest, KeepAttachmentsRequest, KeepPathsRequest, NarPullRequest, PeerQuery,
    PeerReply, PushedByQuery, SecretText, SignRequest,
};
use crate::http::state::HttpServer;
use crate::http::{HttpEndpoint, SocketKind};
use crate::nix_store::checks::CheckLevel;
use crate::tests::deltas::first_chunk;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, path_info, until};

mod builder;
mod events;
mod nix_store;
mod outsider;
mod tenant;

const VAULT: &str = "geheimfach-7q";
const PIN: &str = "geheimnadel-3k";
const SUBJECT: &str = "geheimbote-9z";
const LOG: &str = "log/11111111111111111111111111111111-geheimplan.drv";

/// Routes whose numbers are totals without names, or change by themselves. Everything but the digits must be the same.
const TOTALS: [&str; 3] = ["/metrics", "/_node/v1/status", "/_node/v1/about"];
/// Routes that answer with random values or the free space, and the fields that hold them. `None` is the whole body.
const VARYING: [(&str, Option<&[&str]>); 2] = [
    ("/_node/v1/push", Some(&["session", "room"])),
    ("/_node/v1/caches/main/sample", None),
];

/// The private data, as a caller who guesses right would name it.
struct PrivateFixture {
    path: StorePathHash,
    nar: AnnouncedNar,
    chunk_ids: Vec<u8>,
}

impl PrivateFixture {
    /// Computes the hashes on a node of its own.
    async fn new() -> Self {
        let other = TestMember::start().await;
        let (path, nar) = other.publish("main", 1, Self::contents()).await;
        let manifest = other.services.local.store.manifest(&nar.nar).unwrap();
        let ids = manifest
            .unwrap()
            .chunks()
            .iter()
            .map(|chunk| chunk.id)
            .collect::<Vec<_>>();
        Self {
            path,
            nar,
            chunk_ids: ids.iter().flat_map(|id| *id.as_bytes()).collect(),
        }
    }

    fn as_base(&self) -> DeltaBaseName {
        DeltaBaseName {
            path: self.path,
            nar: self.nar.nar,
        }
    }

    fn contents() -> Vec<u8> {
        noise("secret", 300_000)
    }

    /// Makes a private cache with a path, a pin, a log and a token.
    async fn add_to(&self, member: &TestMember) -> CacheId {
        let create = json!({ "name": VAULT, "settings": { "public": false } });
        member.post("/caches", create).await;
        member.publish(VAULT, 1, Self::contents()).await;
        member.until_known(member.cache_id(VAULT), &self.path).await;
        let store = &member.services.local.store;
        store
            .put_blob(&VAULT.parse().unwrap(), LOG, b"built")
            .unwrap();
        let rights = json!({ VAULT: { "r": 1 } });
        let token = json!({ "subject": SUBJECT, "validity_seconds": 600, "caches": rights });
        member.post("/tokens", token).await;
        let path = store.path(&VAULT.parse().unwrap(), &self.path).unwrap();
        let pin = json!({ "path": path.unwrap().info.path });
        let target = format!("/_node/v1/caches/{VAULT}/pins/{PIN}");
        let pinned = ProbeClient::admin(member)
            .send(&ProbeRequest::json("PUT", &target, &pin))
            .await;
        assert!(pinned.starts_with("HTTP/1.1 200"), "{pinned}");
        member.cache_id(VAULT)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProbeRequest {
    method: &'static str,
    target: String,
    body: Vec<u8>,
}

impl ProbeRequest {
    fn json(method: &'static str, target: &str, body: &Value) -> Self {
        Self {
            method,
            target: target.to_owned(),
            body: body.to_string().into_bytes(),
        }
    }
}

#[derive(Clone, Debug)]
enum ProbeClient {
    Tcp(SocketAddr, Option<String>),
    Guest(PathBuf),
}

impl ProbeClient {
    fn admin(member: &TestMember) -> Self {
        Self::Tcp(member.node.address(), Some(member.node.token().to_owned()))
    }

    async fn with_rights_on_main(member: &TestMember, rights: Value) -> Self {
        let caches = json!({ "main": rights });
        let create = json!({ "subject": "client", "validity_seconds": 600, "caches": caches });
        let created = member.post("/tokens", create).await;
        let token = created["token"].as_str().unwrap().to_owned();
        Self::Tcp(member.node.address(), Some(token))
    }

    /// Returns the whole response.
    async fn send(&self, call: &ProbeRequest) -> String {
        let mut head = format!(
            "{} {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n",
            call.method,
            call.target,
            call.body.len()
        );
        if let Self::Tcp(_, Some(token)) = self {
            head += &format!("Authorization: Bearer {token}\r\n");
        }
        let request = [head.as_bytes(), b"\r\n", &call.body].concat();
        match self {
            Self::Tcp(address, _) => {
                exchange(TcpStream::connect(address).await.unwrap(), &request).await
            }
            Self::Guest(path) => exchange(UnixStream::connect(path).await.unwrap(), &request).await,
        }
    }

    async fn send_all(&self, calls: &BTreeSet<ProbeRequest>) -> BTreeMap<ProbeRequest, String> {
        let responses = calls
            .iter()
            .map(|call| async move { (call.clone(), self.send(call).await) });
        stream::iter(responses).buffered(4).collect().await
    }
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> String {
    stream.write_all(request).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy_owned(response)
}

/// axum has no list of a router's paths, but `Debug` shows them.
fn routes(member: &TestMember) -> BTreeSet<String> {
    let endpoint = HttpEndpoint::new(&HttpServer::new(&member.services), SocketKind::Tcp, None);
    let shown = format!("{:?}", endpoint.routes);
    let quoted = shown.split('"').skip(1).step_by(2);
    let routes: BTreeSet<String> = quoted
        .filter(|text| text.starts_with('/') && !text.contains("{*"))
        .map(str::to_owned)
        .collect();
    for known in ["/metrics", "/_api/v1/upload-path", "/_node/v1/push"] {
        assert!(routes.contains(known), "{known} is not in {routes:?}");
    }
    routes
}

/// Every method on every route and object, naming the private data in every way that fits.
fn calls(member: &TestMember, secret: &PrivateFixture, session: &str) -> BTreeSet<ProbeRequest> {
    let hash = secret.path;
    let file = NarFileName::canonical(&secret.nar.nar);
    let objects = [
        "nix-cache-info".to_owned(),
        "attic-cache-info".to_owned(),
        format!("{hash}.narinfo"),
        format!("{hash}.ls"),
        format!("nar/{hash}.nar"),
        format!("nar/{file}"),
        format!("nar/{file}?hash={hash}"),
        LOG.to_owned(),
    ];
    let mut targets = routes(member);
    targets.extend(objects.map(|object| format!("/{{name}}/{object}")));
    targets.insert(format!("/_node/v1/caches/{{name}}/search?q={hash}"));

    let mut calls = BTreeSet::new();
    for cache in ["main", VAULT] {
        let planned = json!([{ "hash": hash, "nar_hash": secret.nar.nar }]);
        let info = path_info(hash, secret.nar.nar, secret.nar.nar_size);
        let bodies = [
            json!({ "cache": cache, "paths": [info] })
                .to_string()
                .into_bytes(),
            json!({ "name": VAULT }).to_string().into_bytes(),
            json!({ "cache": cache, "paths": planned })
                .to_string()
                .into_bytes(),
            json!({ "cache": cache, "store_path_hashes": [hash] })
                .to_string()
                .into_bytes(),
            secret.chunk_ids.clone(),
        ];
        for route in &targets {
            let target = route
                .replace("{name}", cache)
                .replace("{cache}", cache)
                .replace("{hash}", &hash.to_string())
                .replace("{path}", &hash.to_string())
                .replace("{pin}", PIN)
                .replace("{nonce}", "0")
                .replace("{session}", session)
                .replace("{node}", &member.cluster().context.me.to_string());
            assert!(!target.contains('{'), "{route} has an unknown parameter");
            let call = |method, body| ProbeRequest {
                method,
                target: target.clone(),
                body,
            };
            calls.extend(["GET", "HEAD", "PATCH"].map(|method| call(method, Vec::new())));
            // This would end the session that the other requests use.
            if !route.ends_with("{session}") {
                calls.insert(call("DELETE", Vec::new()));
            }
            calls.insert(call("PUT", b"{}".to_vec()));
            calls.extend(bodies.iter().map(|body| call("POST", body.clone())));
        }
    }
    calls
}

/// The part of a response that must not depend on private data.
fn comparable(call: &ProbeRequest, response: &str) -> String {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.lines().next().unwrap();
    if !status.contains(" 200 ") {
        return without_date(response);
    }
    if TOTALS.contains(&call.target.as_str()) {
        let without_digits = |line: &str| line.replace(|c: char| c.is_ascii_digit(), "");
        let lines = body.lines().map(without_digits);
        // Metrics come in any order.
        let sorted: BTreeSet<_> = lines.collect();
        return sorted.into_iter().collect::<Vec<_>>().join("\n");
    }
    match VARYING.iter().find(|(target, _)| *target == call.target) {
        None => without_date(response),
        Some((_, None)) => status.to_owned(),
        Some((_, Some(fields))) => {
            let mut reply: serde_json::Map<String, Value> = serde_json::from_str(body).unwrap();
            reply.retain(|field, _| !fields.contains(&field.as_str()));
            Value::from(reply).to_string()
        }
    }
}

fn without_date(response: &str) -> String {
    let lines = response.lines().filter(|line| !line.starts_with("date: "));
    lines.collect::<Vec<_>>().join("\n")
}

/// Fails if the response names private data that the request did not.
fn check_names_nothing(call: &ProbeRequest, response: &str, secret: &PrivateFixture) {
    let request = format!("{} {}", call.target, String::from_utf8_lossy(&call.body));
    let path = secret.path.to_string();
    let nar = secret.nar.nar.to_string();
    for name in [VAULT, PIN, SUBJECT, "geheimplan", &path, &nar] {
        let is_told = response.contains(name) && !request.contains(name);
        assert!(!is_told, "{request} tells {name}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_responds_the_same_with_and_without_private_data() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("guest.sock");
    let flag = socket.to_str().unwrap();
    let member = TestMember::with(&[("http.guest-socket", flag)]).await;
    member.post("/cluster/init", json!({})).await;
    let (open, _) = member.publish("main", 2, noise("open", 5000)).await;
    member.until_known(member.cache_id("main"), &open).await;
    let secret = PrivateFixture::new().await;

    let pusher = ProbeClient::with_rights_on_main(&member, json!({ "r": 1, "w": 1 })).await;
    let planned = json!([{ "hash": secret.path, "nar_hash": secret.nar.nar }]);
    let plan = json!({ "cache": "main", "paths": planned });
    let opened = pusher
        .send(&ProbeRequest::json("POST", "/_node/v1/push", &plan))
        .await;
    let opened: Value = serde_json::from_str(opened.split_once("\r\n\r\n").unwrap().1).unwrap();
    let calls = calls(&member, &secret, opened["session"]["id"].as_str().unwrap());
    let callers = [
        ProbeClient::Tcp(member.node.address(), None),
        ProbeClient::Guest(socket),
        ProbeClient::with_rights_on_main(&member, json!({ "r": 1 })).await,
        pusher.clone(),
    ];
    // Some of these requests write to `main`, which repeating them does not change.
    pusher.send_all(&calls).await;
    let mut before = Vec::new();
    for caller in &callers {
        before.push(caller.send_all(&calls).await);
    }

    secret.add_to(&member).await;
    let mut differences = Vec::new();
    for (caller, before) in callers.iter().zip(before) {
        for (call, after) in caller.send_all(&calls).await {
            check_names_nothing(&call, &after, &secret);
            if call.target.starts_with("/_") || call.target.ends_with("attic-cache-info") {
                let is_unkept = after.contains("cache-control: no-store");
                assert!(is_unkept, "a proxy may keep {call:?}: {after}");
            }
            let before = comparable(&call, &before[&call]);
            let after = comparable(&call, &after);
            if before != after {
                let ProbeRequest { method, target, .. } = call;
                differences.push(format!("{caller:?}: {method} {target}\n{before}\n{after}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));

    // The requests do name the data.
    let reads = calls.into_iter().filter(|call| call.method == "GET");
    let reads = reads.filter(|call| call.target.starts_with(&format!("/{VAULT}/")));
    for (call, response) in ProbeClient::admin(&member).send_all(&reads.collect()).await {
        assert!(response.starts_with("HTTP/1.1 200"), "{call:?}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_of_a_member_without_rights_sees_no_private_name() {
    let founder = TestMember::start().await;
    let outsider = TestMember::start().await;
    founder.admit(&outsider, "main", &["main"]).await;
    let secret = PrivateFixture::new().await;
    secret.add_to(&founder).await;
    let (later, _) = founder.publish("main", 2, noise("open", 5000)).await;
    outsider.until_known(founder.cache_id("main"), &later).await;

    let mut reads = calls(&outsider, &secret, "none");
    reads.retain(|call| call.method == "GET");
    for (call, response) in ProbeClient::admin(&outsider).send_all(&reads).await {
        check_names_nothing(&call, &response, &secret);
    }
}

/// One query of each kind about the private data, as if it were in `cache`.
fn queries(cache: CacheId, secret: &PrivateFixture, token: &str) -> Vec<PeerQuery> {
    let hash = secret.path;
    let nar = secret.nar.nar;
    let hashes = || vec![hash];
    let keep = |is_handover| KeepPathsRequest {
        cache,
        versions: vec![PathVersion {
            hash,
            nar: NarTag::of(&nar),
        }],
        is_handover,
        frontiers: Vec::new(),
    };
    vec![
        PeerQuery::Health,
        PeerQuery::Paths {
            cache,
            hashes: hashes(),
        },
        PeerQuery::Countersign {
            cache,
            hashes: hashes(),
        },
        PeerQuery::InBucket {
            cache,
            versions: keep(false).versions,
        },
        PeerQuery::FromBucket(BucketServeRequest {
            cache,
            nar,
            manifest: secret.nar.manifest,
        }),
        PeerQuery::Keep(keep(false)),
        PeerQuery::Keep(keep(true)),
        PeerQuery::KeepAttachments(KeepAttachmentsRequest {
            cache,
            attachments: vec![(hash, LOG.to_owned())],
            is_parting: true,
        }),
        PeerQuery::Pull(NarPullRequest {
            cache,
            hash,
            nar,
            from: 0,
        }),
        PeerQuery::Blob {
            cache,
            key: LOG.to_owned(),
        },
        PeerQuery::PushedBy(PushedByQuery {
            cache,
            subject: SUBJECT.to_owned(),
            after: None,
        }),
        PeerQuery::Sign(SignRequest {
            cache,
            token: serde_json::from_value(json!(token)).unwrap(),
            path: Bytes::from_static(&[0; 32]),
            replaces: false,
        }),
        PeerQuery::PathToSign([0; 32]),
        PeerQuery::FindPrivate(hashes()),
        PeerQuery::Claims(ClaimReport {
            cache: Some(cache),
            ..ClaimReport::default()
        }),
        PeerQuery::Store(NixStoreQuery::Changed),
        PeerQuery::Store(NixStoreQuery::Offer),
        PeerQuery::Store(NixStoreQuery::Filter {
            name: [0; 32],
            piece: 0,
        }),
        PeerQuery::Store(NixStoreQuery::Path { cache, hash }),
        PeerQuery::Store(NixStoreQuery::Paths {
            cache,
            hashes: vec![hash],
        }),
        PeerQuery::Store(NixStoreQuery::Nar {
            cache,
            hash,
            nar,
            piece: 0,
            check: CheckLevel::Size,
            takes_any_region: false,
            base: None,
        }),
        PeerQuery::Store(NixStoreQuery::Nar {
            cache,
            hash,
            nar,
            piece: 0,
            check: CheckLevel::Hash,
            takes_any_region: true,
            base: Some((
                secret.as_base(),
                BaseRegion {
                    offset: 0,
                    len: 1000,
                },
            )),
        }),
        PeerQuery::Store(NixStoreQuery::Explain { cache, hash }),
        PeerQuery::Store(NixStoreQuery::Hash { cache, hash, nar }),
        PeerQuery::Renew {
            certificate: Bytes::new(),
        },
        PeerQuery::Redeem(SecretText(String::new())),
        PeerQuery::Damaged(Vec::new()),
        PeerQuery::Peers,
        PeerQuery::ClusterKey,
        PeerQuery::IsAdmin,
        PeerQuery::Unused2,
        PeerQuery::Unused7,
        PeerQuery::Unused18,
        PeerQuery::Pushing,
    ]
}

/// Queries whose answers may differ. `Sync` brings the encrypted records, whose number, size, time
/// and author security.md lists. `Clock` is the time, and `EnterCrowd` counts the neighbours that fetch paths.
/// `WatchPushes` and `WrittenLogEnd` tell whether any path has arrived lately, as the times of the records do.
const QUERIES_THAT_DIFFER: [&str; 5] = [
    "Sync",
    "Clock",
    "EnterCrowd",
    "WatchPushes",
    "WrittenLogEnd",
];

/// serde lists the variants of an enum when it meets an unknown one.
fn variants<T: DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
    let error = serde_json::from_str::<T>("\"?\"").unwrap_err().to_string();
    let (_, expected) = error.split_once("expected one of").unwrap();
    let names = expected.split('`').skip(1).step_by(2);
    names.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_query_gets_the_same_reply_with_and_without_private_data() {
    let founder = TestMember::start().await;
    let outsider = TestMember::start().await;
    founder.admit(&outsider, "main", &["main"]).await;
    let main = founder.cache_id("main");
    let may_read = || {
        founder
            .cluster()
            .context
            .view
            .may_read(outsider.cluster().context.me, main)
    };
    until("the outsider may read the public cache", may_read).await;
    let secret = PrivateFixture::new().await;
    let replies = async |vault| {
        let mut replies = Vec::new();
        for cache in [main, vault] {
            for query in queries(cache, &secret, outsider.node.token()) {
                let reply = outsider.try_send_query(&founder, &query).await;
                let reply = reply.and_then(|bytes| PeerReply::decode(&bytes));
                replies.push((query, reply));
            }
        }
        replies
    };

    let before = replies(CacheId::from_bytes([9; 16])).await;
    let after = replies(secret.add_to(&founder).await).await;
    for ((query, before), (_, after)) in before.iter().zip(&after) {
        assert_eq!(before, after, "{query:?}");
    }

    let mut covered = BTreeSet::from(QUERIES_THAT_DIFFER.map(str::to_owned));
    for (query, _) in &after {
        let shown = format!("{query:?}");
        let mut words = shown.split(|c: char| !c.is_alphanumeric());
        covered.extend(words.next().map(str::to_owned));
        if let PeerQuery::Store(_) = query {
            covered.extend(words.next().map(str::to_owned));
        }
    }
    for variant in [variants::<PeerQuery>(), variants::<NixStoreQuery>()].concat() {
        assert!(covered.contains(&variant), "no query of kind {variant}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_base_gets_the_same_reply_as_an_absent_one() {
    let founder = TestMember::start().await;
    let outsider = TestMember::start().await;
    founder.admit(&outsider, "main", &["main"]).await;
    let secret = PrivateFixture::new().await;
    let mut guess = PrivateFixture::contents();
    guess[1000] ^= 1;
    let (hash, guess) = founder.publish("main", 2, guess).await;
    outsider.until_known(guess.cache, &hash).await;
    let peer = founder.cluster().context.me;
    secret.add_to(&founder).await;
    let reply = |base| first_chunk(&outsider, peer, &guess, base);

    let absent = DeltaBaseName {
        path: StorePathHash::from_bytes([9; 20]),
        nar: NarHash::of(b"absent"),
    };
    assert!(reply(secret.as_base()).await == reply(absent).await);
    let through_a_public_path = DeltaBaseName {
        path: hash,
        ..secret.as_base()
    };
    assert!(reply(through_a_public_path).await == reply(absent).await);
    let public = DeltaBaseName {
        path: hash,
        nar: guess.nar,
    };
    assert!(reply(public).await != reply(absent).await);
}
