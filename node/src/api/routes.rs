//! The declaration of every route, except for the files that a cache serves to Nix.
//!
//! The server's router and its checks, the methods of the command line's client and the tables of the manual all
//! follow from [`with_routes`](crate::with_routes). To add a route, declare it there and write its handler.

use crate::api::route::Access::{AnyToken, Anyone, Attic, Reader, Right, Writer};
use crate::api::route::ApiRoute;
use crate::api::route::CacheRight::{Configure, Delete, Destroy, Pin, Pull};

/// Passes the declarations of all routes to the macro `$consumer`.
///
/// ```text
/// /// What the manual says.
/// METHOD "path" => handler(arguments) -> Reply, option(), option();
/// ```
///
/// - A path without a leading slash is below [`PREFIX`](crate::api::PREFIX).
/// - The handler is the function of that name in `http::routes::<module>`. The client has a method of the same name,
///   unless the declaration has no reply.
/// - The argument `body` is sent as JSON, and the others fill the path.
/// - The options are methods of [`ApiRoute`]. Without any, the route is for the admin alone, and waits for the cluster.
/// - A route without a comment is not in the manual. It serves only the program's own commands, hooks and web page.
#[macro_export]
macro_rules! with_routes {
    ($consumer:ident) => { $consumer! {
        caches "Caches" {
            /// lists the caches on which the token has a right
            GET "caches" => caches() -> Vec<CacheView>, allow(AnyToken), before_cluster();
            /// creates one, by default private: `{"name": "team", "settings": {"public": true}}`. The token needs
            /// create-cache for that name
            POST "caches" => create_cache(body: &CacheCreateRequest) -> WithCaveats<CacheView>,
                allow(AnyToken), once();
            /// shows settings and public keys
            GET "caches/{name}" => cache(name: &CacheName) -> CacheView, allow(Reader), visitors(), before_cluster();
            /// changes the settings that are given. The quota and giving the cache to the cluster need admin, and
            /// `tenant` a right to create all names
            PATCH "caches/{name}" => patch_cache(name: &CacheName, body: &CachePatch) -> WithCaveats<CacheView>,
                allow(Right(Configure));
            /// destroys it
            DELETE "caches/{name}" => destroy_cache(name: &CacheName) -> WithCaveats<CacheView>,
                allow(Right(Destroy)), once();
            /// replaces the signing key with a given one
            POST "caches/{name}/key/import" => import_key(name: &CacheName, body: &KeyImport) -> WithCaveats<CacheView>;
            /// replaces the signing key with a new one
            POST "caches/{name}/key/rotate" => rotate_key(name: &CacheName, body: &KeyRotate) -> WithCaveats<CacheView>,
                once();
            /// ends an old key
            POST "caches/{name}/key/retire" => retire_key(name: &CacheName, body: &KeyRetire) -> WithCaveats<CacheView>,
                once(), slow();
        }
        paths "Paths and pins" {
            /// with `after=HASH` and `limit=N`, lists up to 4,096 paths of this node, or with `elsewhere=list` of the
            /// cluster. `of=HASH,HASH` lists those paths instead, and with `closure=true` up to 16,384 of their closures
            GET "caches/{name}/paths" => path_page(name: &CacheName) -> PathPage, allow(Right(Pull)), guests();
            /// describes a path
            GET "caches/{name}/paths/{hash}" => path_report(name: &CacheName, hash: &StorePathHash),
                allow(Right(Pull)), guests();
            /// gives the reference count, last use and expiry of all paths
            GET "caches/{name}/lifetimes" => lifetimes(name: &CacheName) -> LifetimesByPath,
                allow(Right(Pull)), guests();
            /// with `q=TEXT` and `after=HASH`, finds paths by name or by the first 7 or more characters of their hash,
            /// a page at a time
            GET "caches/{name}/search" => search(name: &CacheName), allow(Right(Pull));
            /// says where a path is, why it is not served, and whether its closure is safely copied. A tenant learns
            /// only whether it is served
            GET "caches/{name}/diagnosis/{hash}" => full_diagnosis(name: &CacheName, hash: &StorePathHash)
                -> PathDiagnosis, allow(Right(Pull)), guests();
            GET "caches/{name}/namesakes/{path}" => same_name_paths(name: &CacheName, path: &StorePath)
                -> Vec<SameNamePath>, allow(Right(Pull)), guests();
            POST "caches/{name}/sample" => create_sample_path(name: &CacheName) -> StorePath,
                allow(Reader), visitors(), fail_fast();
            /// removes or quarantines up to 65,536 paths
            POST "caches/{name}/remove" => remove_paths(name: &CacheName, body: &RemoveRequest)
                -> WithCaveats<RemoveReply>, allow(Right(Delete));
            /// lists the paths that were pushed with the tokens of one name
            POST "caches/{name}/pushed-by" => pushed_by_subject(name: &CacheName, body: &PathsByPusherRequest)
                -> PathsByPusherReply, slow();
            /// lists the ids and names of members, former ones too
            GET "caches/{name}/pushers" => known_nodes(name: &CacheName) -> Vec<KnownNode>, slow();
            /// lists the paths that a member has or may have pushed, with `since=TIME` only later ones
            GET "caches/{name}/pushed-by/{node}" => pushed_by_member(name: &CacheName, node: NodeId) -> MemberPushes,
                slow();
            POST "caches/{name}/attic-nars" => record_attic_nars(name: &CacheName, body: &AtticNarCompressions) -> ();
        }
        pins "Paths and pins" {
            /// lists pins. A token sees only published ones, if it may read the cache
            GET "caches/{name}/pins" => pins(name: &CacheName) -> Vec<PinView>, allow(Right(Pin));
            /// sets a pin
            PUT "caches/{name}/pins/{pin}" => put_pin(name: &CacheName, pin: &str, body: PinPut) -> WithCaveats<PinView>,
                allow(Right(Pin));
            /// removes a pin with all its revisions
            DELETE "caches/{name}/pins/{pin}" => unpin(name: &CacheName, pin: &str), allow(Right(Pin));
            /// moves a pin back by one revision. A token can do that only among published ones
            POST "caches/{name}/pins/{pin}/rollback" => roll_back_pin(name: &CacheName, pin: &str)
                -> WithCaveats<PinView>, allow(Right(Pin)), once();
        }
        push "Push" {
            /// takes up to 8,192 paths; returns the missing ones, the node's limits, and a session
            POST "push" => open_push(body: &PlanRequest) -> PushPlanReply, allow(Writer), pushes();
            /// says which paths are or may be [private](../guides/access.md#private-paths)
            POST "push/private" => private_paths(body: &PrivatePathsQuery) -> PrivatePathsReport,
                allow(Writer), pushes();
            /// counts the paths that are not safely copied; 409 if no copy can ever be made
            POST "push/copies" => copies(body: &ReplicationQuery) -> UnreplicatedBuilds, allow(Writer);
            /// marks the paths that builds were made with as read
            POST "push/uses" => record_uses(body: &UsedPathsRequest) -> (), allow(Writer), pushes();
            /// takes up to 4,096 chunk ids, and says which chunks must be sent
            POST "push/{session}/missing" => missing_chunks(session: &str), allow(Writer), pushes();
            /// stores chunks
            PUT "push/{session}/chunks" => put_chunks(session: &str), allow(Writer), pushes();
            /// with `from=N`, takes a part of a path's chunk ids, if they are too many for the commit
            PUT "push/{session}/list/{hash}" => put_chunk_list(session: &str, hash: &StorePathHash),
                allow(Writer), pushes();
            /// publishes up to 4,096 paths; answers `ok`, `missing_chunks` or `rejected` for each
            POST "push/{session}/commit" => commit(session: &str), allow(Writer), pushes();
            /// ends the session
            DELETE "push/{session}" => end_session(session: &str) -> (), allow(Writer), pushes();
        }
        state "State and maintenance" {
            /// shows version, time, the caches that the caller may read, and problems, except to a visitor
            GET "about" => about() -> NodeSummary, allow(Anyone), visitors(), before_cluster(), fail_fast();
            GET "advice" => advice(), allow(Anyone), visitors(), before_cluster();
            POST "advice/install" => install_advice();
            /// lists recent pushes to the caches that the token may pull
            GET "pushes" => recent_pushes(), allow(Anyone), before_cluster();
            /// what `status` prints
            GET "status" => status() -> NodeStatus, guests(), before_cluster();
            /// what `du` prints, with `reasons=true`
            GET "usage" => brief_usage() -> UsageReply, slow();
            /// the bytes served in each of the last 24 hours, by source
            GET "traffic" => traffic(), before_cluster();
            /// shows the last collection
            GET "gc" => gc_status() -> GcStatus, before_cluster();
            /// previews the next collection
            GET "gc/next" => next_collection() -> GcReply, before_cluster();
            /// runs a collection
            POST "gc" => gc(body: &GcRequest) -> GcReply, slow();
            /// checks all stored data
            POST "verify" => verify(body: &VerifyRequest) -> VerifyReply, slow();
            /// shows how far a check, a join or a rebuild has come
            GET "progress" => operation_progress() -> OperationProgress, before_cluster();
        }
        // Nix's hooks call these routes and the next ones, and must not delay a build.
        sharing "State and maintenance" {
            /// shows the state of [store sharing](../guides/store-sharing.md)
            GET "nix-store" => sharing() -> SharingStatus, guests(), before_cluster();
            /// switches store sharing
            POST "nix-store" => change_sharing(body: ShareChange) -> SharingStatus, before_cluster();
            /// lists the offered paths
            GET "nix-store/paths" => shared_paths() -> BTreeSet<StorePath>, before_cluster();
            /// lists the references of builds that are not offered
            GET "nix-store/missing" => missing_references() -> Vec<UnofferedReference>, before_cluster();
            POST "nix-store/private" => remember_private(body: &[StorePathHash]) -> (),
                guests(), before_cluster(), fail_fast();
            POST "nix-store/private-keys" => remember_private_keys(), guests(), before_cluster();
            POST "queue/reservations" => reserve(body: &PrivateBuildReservation) -> (),
                guests(), before_cluster(), fail_fast();
            GET "queue/stayed" => stayed_builds() -> BTreeSet<StorePathHash>, before_cluster();
        }
        builds "State and maintenance" {
            POST "builds/advice" => build_advice(body: &BuildAdviceRequest) -> BuildAdvice, before_cluster();
            POST "builds/report" => report_builds(body: &BuildHookReport) -> Vec<OfferedOutputs>, before_cluster();
        }
        tokens "Tokens" {
            /// lists tokens
            GET "tokens" => tokens() -> Vec<TokenView>, before_cluster();
            /// creates a token
            POST "tokens" => create_token(body: &TokenCreateRequest) -> WithCaveats<TokenCreateReply>, once();
            /// checks a token
            POST "tokens/inspect" => inspect_token(body: &TokenInspectRequest) -> TokenReport;
            /// revokes tokens; 409 if [other members may ignore that](../guides/access.md#revoke-a-token)
            POST "tokens/revoke" => revoke_tokens(body: &TokenRevoke);
            /// derives [a token for Nix](../guides/access.md#nixs-token) from the caller's
            POST "tokens/pull-only" => pull_only_token() -> DerivedTokenReply, allow(AnyToken);
            /// takes `{"token": "…"}`, and trades an [identity provider's token](../guides/access.md#openid-connect) for
            /// one of the node
            POST "tokens/exchange" => exchange_token(body: &TokenExchangeRequest) -> TokenCreateReply,
                allow(Anyone), visitors();
        }
        mesh "Cluster" {
            /// opens a [WebSocket for a member](../design/protocol.md#between-nodes); 426 without an upgrade, 404 without
            /// `http.public-url` or a cluster
            GET "mesh" => mesh(), allow(Anyone), visitors(), before_cluster();
            GET "arrivals/{nonce}" => arrival(), allow(Anyone), visitors(), before_cluster();
        }
        cluster "Cluster" {
            /// what `cluster info` prints
            GET "cluster" => cluster() -> ClusterView;
            /// as `cluster init`
            POST "cluster/init" => init_cluster(body: &ClusterInitRequest) -> ClusterInitReply, once();
            /// as `invite`
            POST "cluster/invites" => invite(body: &InviteRequest) -> InviteReply, once();
            /// as `ticket list`
            GET "cluster/tickets" => tickets() -> Vec<TicketView>;
            /// as `ticket revoke`
            POST "cluster/tickets/revoke" => revoke_ticket(body: &TicketRevoke) -> TicketRevokeReply;
            /// lists the people whom tickets name, with their machines
            GET "cluster/people" => people() -> Vec<Person>;
            /// as `join`
            POST "cluster/join" => join(body: &JoinRequest) -> JoinReply, once(), slow();
            /// as `leave`. Without `force`, 409 if the cluster could lose a path
            POST "cluster/leave" => leave(body: LeaveRequest) -> LeaveReply, once(), slow();
            /// what `peers` prints. `all=true` lists this node too, and with `verdicts=true` an administrator gets the
            /// health of connected members. A peer that is connected through a public URL has it in `url`, and the
            /// `route` `direct`
            GET "peers" => peers() -> Vec<PeerView>;
            /// says what `revoke` would involve
            GET "peers/{node}/revocation" => revocation_plan(node: &NodeId) -> RevocationPlan;
            /// as `revoke`
            POST "peers/{node}/revoke" => revoke(node: &NodeId) -> RevokeReply;
        }
        members "Cluster" {
            /// as `admin add`
            PUT "peers/{node}/admin" => add_admin(node: &NodeId) -> MemberRightsReply, slow();
            /// as `admin remove`
            DELETE "peers/{node}/admin" => remove_admin(node: &NodeId) -> MemberRightsReply, once();
            /// as `member set`
            PATCH "peers/{node}/rights" => set_rights(node: &NodeId, body: &MemberRightsChange) -> MemberRightsReply,
                slow();
            /// gives this member the rights of a ticket
            POST "cluster/redeem" => redeem(body: &JoinRequest) -> TicketRedeemReply, slow();
            /// returns the backup
            GET "cluster/backup" => backup() -> BackupText;
            /// notes that the backup was saved
            POST "cluster/backup" => record_backup() -> EmptyBody;
            /// as `cluster restore`
            POST "cluster/restore" => restore(body: &BackupText) -> RestoreReply, once(), slow();
            /// as `cluster refound`
            POST "cluster/refound" => refound(body: ReplaceClusterRequest) -> ReplaceClusterReply, once(), slow();
        }
        bucket "Bucket" {
            /// shows the bucket's state
            GET "bucket" => bucket() -> BucketView;
            /// as `s3 adopt`
            POST "bucket/adopt" => adopt_bucket() -> BucketView, slow();
            /// as `s3 check`
            POST "bucket/check" => check_bucket() -> BucketCheckReport, slow();
            /// as `s3 gc`
            POST "bucket/collect" => collect_bucket(body: &BucketGcRequest) -> BucketGcReply, once(), slow();
            /// waits until up to 1,000 paths are durable
            POST "bucket/durable" => await_durable(body: &AwaitUploadRequest) -> AwaitUploadReply, slow();
            /// as `cluster rebuild`
            POST "cluster/rebuild" => rebuild_cluster(body: &RestoreFromBucketRequest) -> RestoreFromBucketReply,
                once(), slow();
        }
        attic "Attic" {
            /// finds the paths to upload
            POST "/_api/v1/get-missing-paths" => missing_paths(), allow(Attic("push")), visitors();
            /// uploads a path
            PUT "/_api/v1/upload-path" => upload_path(), allow(Attic("push")), visitors();
            /// shows a cache, as does `GET /NAME/attic-cache-info`
            GET "/_api/v1/cache-config/{name}" => cache_config(),
                allow(Attic("pull, unless public")), visitors(), before_cluster();
            /// creates a cache
            POST "/_api/v1/cache-config/{name}" => create_config(), allow(Attic("create-cache")), visitors();
            /// changes a cache
            PATCH "/_api/v1/cache-config/{name}" => patch_config(), allow(Attic("configure-cache")), visitors();
            /// destroys a cache
            DELETE "/_api/v1/cache-config/{name}" => destroy_config(), allow(Attic("destroy-cache")), visitors();
        }
        probes "Probes and the web page" {
            /// 200 while the process answers
            GET "/healthz" => healthz(), allow(Anyone), visitors(), before_cluster();
            /// 200 once the node serves and has tried to reach the other members; 503 before, and while it stops
            GET "/readyz" => readyz(), allow(Anyone), visitors(), before_cluster();
            /// [metrics](metrics.md)
            GET "/metrics" => metrics(), allow(Anyone), before_cluster();
            /// the [web page](../operations/monitoring.md#the-web-page), if `Accept` has `text/html`; also at `/NAME`
            GET "/" => greeting(), allow(Anyone), visitors(), before_cluster();
            /// 200, for the default health check of HAProxy
            OPTIONS "/" => options(), allow(Anyone), visitors(), before_cluster();
        }
    }};
}

macro_rules! define_routes {
    ($($module:ident $section:literal {$(
        $(#[doc = $summary:literal])*
        $method:ident $path:literal => $name:ident $arguments:tt $(-> $reply:ty)? $(, $option:ident $values:tt)*;
    )*})*) => {
        $($(
            #[doc = concat!("`", stringify!($method), " ", $path, "`", $(" Replies with `", stringify!($reply), "`.")?)]
            #[allow(non_upper_case_globals, reason = "it has the name of its handler")]
            pub const $name: ApiRoute =
                ApiRoute::closed(stringify!($method), $path, $section, concat!($($summary),*)) $(.$option $values)*;
        )*)*

        pub const ALL: &[ApiRoute] = &[$($($name),*),*];
    };
}

with_routes!(define_routes);
