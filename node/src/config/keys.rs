//! Declares every configuration key once, with its description, type, default and check.
//!
//! The file format, the environment variables, `config show` and the typed sections all follow from this table.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use attic_p2p::membership::scopes::CachePattern;
use attic_p2p::record::CopyPolicy;
use attic_p2p::transport::DEFAULT_CONGESTION_CONTROL;
use attic_store::http_client::ProxySettings;
use attic_store::{CacheName, PublicKey};
use url::Url;

use crate::api::rights::CacheRights;
use crate::config::error::ConfigError;
use crate::config::table::KeyDefault::{EmptyList, ListOf, Text, Unset};
use crate::config::table::{KeyDefinition, SettingsTable};
use crate::config::value::{self, UnixSocketSetting};

/// Declares a struct for each section, and all keys in the order in which they are shown.
///
/// A key is `field: Type = default => check;`. Its name is the field's with `-` for `_`, its comment is the text that
/// users see, and `check` is a method of `SettingParser`. A default is parsed like a user's text, and the text in `Unset`
/// is only an example. The field after `derives` is not a key: it is filled in from other keys afterwards.
macro_rules! sections {
    ($(struct $name:ident in $section:literal {$(
        $(#[doc = $doc:literal])+
        $field:ident: $type:ty = $default:expr => $check:ident($($argument:expr),*);
    )*} $(derives $derived:ident: $derived_type:ty;)?)*) => {
        pub(super) const KEYS: &[KeyDefinition] = &[$($(KeyDefinition {
            section: $section,
            field: stringify!($field),
            default: $default,
            doc: concat!($($doc),+),
        },)*)*];

        $(
            #[doc = concat!("The checked keys of section \"", $section, "\".")]
            #[derive(Clone, Debug, PartialEq)]
            pub struct $name {
                $(#[doc = "See `attic-node config show`."] pub $field: $type,)*
                $(pub(crate) $derived: $derived_type,)?
            }

            impl $name {
                pub(super) fn read(table: &SettingsTable) -> Result<$name, ConfigError> {
                    let entry = |field, default| table.entry($section, field, default);
                    Ok($name {
                        $($field: entry(stringify!($field), $default).$check($($argument),*)?,)*
                        $($derived: Default::default(),)?
                    })
                }
            }
        )*
    };
}

sections! {
    struct TopConfig in "" {
        /// Directory for all of the node's data. Here and in all other paths a leading ~/ is the
        /// home folder; variables are not expanded. Unset means $XDG_DATA_HOME/attic-node, and
        /// ~/.local/share/attic-node without that variable. For the service it means the directory
        /// that it used last, and at first /var/lib/attic-node.
        data_dir: Option<PathBuf> = Unset("/var/lib/attic-node") => data_dir();
    }

    struct HttpConfig in "http" {
        /// Address and port to serve on. Port 0 takes a free one. On an address that is not a
        /// loopback one, everybody who can reach it may read public caches.
        listen: SocketAddr = Text("127.0.0.1:7745") => one(value::address);
        /// Unix socket to serve on as well. Unset means node.sock in the data directory; "off"
        /// means none.
        unix_socket: UnixSocketSetting = Unset("/run/attic-node/node.sock") => unix_socket();
        /// A second unix socket, on which anybody may see the node's status and list public caches
        /// without a token. The service sets it.
        guest_socket: Option<PathBuf> = Unset("/run/attic-node/guest.sock") => optional_path();
        /// Host names under which clients may address this node. IP addresses, localhost and the
        /// host of public-url are always allowed; any other name is answered 421, so that a web
        /// page cannot reach the node through a name it controls.
        allowed_hosts: Vec<String> = EmptyList => list(value::host_name);
        /// URL at which clients reach this node, as named by `use --print` and to attic's client.
        /// Members connect there too, over WebSocket, and tickets name it. Unset means the URL of the
        /// client's request, and that members connect only to mesh.listen.
        public_url: Option<Url> = Unset("https://cache.example.org") => optional(value::public_url);
        /// PEM or DER file with a certificate and its chain; read again when it changes. Unset means no
        /// https.
        tls_certificate: Option<PathBuf> = Unset("/etc/attic-node/fullchain.pem")
            => optional_path();
        /// PEM or DER file with the private key of the certificate.
        tls_key: Option<PathBuf> = Unset("/etc/attic-node/key.pem") => optional_path();
        /// Address and port to serve https on, beside plain HTTP on `listen`.
        tls_listen: SocketAddr = Text("0.0.0.0:7747") => one(value::address);
        /// Connections open at once. Above this limit the longest idle connection is closed, or the
        /// new connection if all are busy.
        connections_max: usize = Text("4096") => count(1, 1 << 20);
        /// Time a client has to send the head of a request, from its first byte.
        header_timeout: Duration = Text("10s") => one(value::timeout);
        /// Time a connection may wait for its next request.
        idle_timeout: Duration = Text("90s") => one(value::timeout);
        /// Longest pause between two pieces of a request body.
        body_idle_timeout: Duration = Text("60s") => one(value::timeout);
        /// Time after which a client that takes no more bytes of its answer is dropped.
        send_idle_timeout: Duration = Text("10m") => one(value::timeout);
        /// Time that requests under way get to finish when the node stops.
        shutdown_timeout: Duration = Text("30s") => one(value::duration);
        /// Memory for narinfo answers kept ready to send.
        narinfo_memory: u64 = Text("32 MiB") => one(value::size);
    } derives tls: Option<TlsConfig>;

    struct StoreConfig in "store" {
        /// Disk space for stored NARs. Above it, closures unused for longest are evicted, pinned
        /// ones never. Unset means no limit.
        size_cap: Option<u64> = Unset("100 GiB") => optional(value::size_cap);
        /// Size at which a pack file is sealed and the next one begun; at most a sixteenth of
        /// size-cap.
        pack_size: u64 = Text("64 MiB") => size(1 << 20, 1 << 30);
        /// Largest NAR that is accepted, uncompressed. Larger ones are answered 413.
        nar_size_max: u64 = Text("256 GiB") => size(1 << 10, 1 << 50);
        /// How long an uploaded NAR is kept for a narinfo that names it. Nix sends all NARs of a
        /// closure before the first narinfo.
        upload_grace: Duration = Text("24h") => one(value::duration);
        /// Threads that hash and compress. 0 means one per processor.
        threads: usize = Text("0") => one(value::threads);
    } derives compact_below: f64;

    struct PushConfig in "push" {
        /// Largest request body of the push API. Set it to what a proxy in between lets pass.
        body_max: u64 = Text("32 MiB") => size(1 << 20, 1 << 30);
        /// Time after which an unused push session ends; chunks it sent may then be collected.
        session_idle: Duration = Text("1h") => one(value::timeout);
        /// Push sessions open at once, half of them by one client. Above it, unused ones end, or
        /// new ones wait.
        sessions_max: usize = Text("1024") => count(1, 1 << 16);
        /// Request bodies received at once; further requests wait.
        uploads_max: usize = Text("16") => count(1, 4096);
    }

    struct AuthConfig in "auth" {
        /// Files with keys for verifying tokens that this node did not issue: an HS256 secret in
        /// base64, or an RSA key, private or public, as PEM or base64-encoded PEM. The values of
        /// attic's ATTIC_SERVER_TOKEN_HS256_SECRET_BASE64 and related variables work.
        token_keys: Vec<PathBuf> = EmptyList => paths();
        /// Issuer (iss) that tokens signed with these keys must name. Unset means any.
        token_issuer: Option<String> = Unset("https://auth.example.org") => optional(value::text);
        /// Audiences (aud) accepted in tokens signed with these keys. Empty means any.
        token_audiences: Vec<String> = EmptyList => list(value::text);
    }

    struct GcConfig in "gc" {
        /// Time between two garbage collections, of this node's disk and, on a keeper, of the
        /// shared bucket. One of the disk runs earlier when the size cap is near.
        interval: Duration = Text("6h") => one(value::timeout);
        /// How long a path stays after it was last read or pushed, unless its cache sets a period;
        /// 0s is for ever. Paths needed by a pin or a more recently used path stay. A cluster's
        /// cache uses the value on the node that made it. A path expires up to 26 hours late, and
        /// can expire early while the network is split. On a lone node, time while the machine is
        /// off does not count.
        default_retention_period: Duration = Text("0s") => one(value::duration);
        /// Pack files of which a smaller share is still needed are rewritten without the rest.
        compact_below: f64 = Text("50%") => one(value::percent);
    }

    struct ClusterConfig in "mesh" {
        /// Name of this node as shown on other nodes: 1 to 64 of [0-9A-Za-z ._-]. Unset means the
        /// name of the machine.
        name: Option<String> = Unset("build-1") => optional(value::node_name);
        /// File with a ticket from `attic-node invite`. A node in no cluster joins with it, once.
        ticket_file: Option<PathBuf> = Unset("/run/secrets/attic-node-ticket") => optional_path();
        /// Address and port that the other nodes of the cluster connect to; opened only while this
        /// node is in a cluster. "[::]" takes IPv4 as well, port 0 takes a free one, "off" means
        /// this node only connects to others. If neither this nor `announce` is set and the port is
        /// taken, a node that is run by hand enters its cluster with a free port, and keeps that.
        listen: Option<SocketAddr> = Text("[::]:7746") => one(value::address_or_off);
        /// Addresses under which other nodes reach this one, as multiaddrs
        /// ("/dns4/cache.example.org/tcp/7746"), where it cannot see them by itself.
        announce: Vec<String> = EmptyList => list(value::multiaddr);
        /// Addresses of other nodes to connect to, as multiaddrs ("/ip4/192.0.2.7/tcp/7746"),
        /// besides those that are remembered or found.
        bootstrap: Vec<String> = EmptyList => list(value::multiaddr);
        /// Whether to look for the cluster's other nodes in the local network, by mDNS.
        mdns: bool = Text("true") => one(value::switch);
        /// Whether to relay connections between members that cannot reach each other, NARs included.
        /// Unset means yes, but as a last resort while sharing is paused or upload-rate-max is set.
        /// The node of a CI job never relays.
        relay_server: Option<bool> = Unset("false") => optional(value::switch);
        /// Whether to reach members, and be reachable, through any connected member that relays.
        relay_client: bool = Text("true") => one(value::switch);
        /// Members to stay connected to and to prefer as relays, as multiaddrs with their peer ids
        /// ("/ip4/192.0.2.7/tcp/7746/p2p/12D3Koo…"). Tickets made here include them.
        relays: Vec<String> = EmptyList => list(value::relay);
        /// Whether two nodes that met through a relay try to connect without it, through the
        /// routers between them. Both must want it. No port is opened for it.
        hole_punching: bool = Text("true") => one(value::switch);
        /// Whether to ask other members which addresses of this node they can reach, to put those
        /// into tickets, and to find out the same for them. A member can then have this node open a
        /// connection to any address, and see whether somebody answers.
        autonat: bool = Text("false") => one(value::switch);
        /// How long to search the connected nodes and the bucket for a narinfo that nobody is known
        /// to have, before Nix gets a 404. The lookup continues in the background.
        deadline: Duration = Text("250ms") => one(value::deadline);
        /// Number of members that keep each path which this node stores, including this node.
        replicas: usize = Text("2") => count(1, 64);
        /// Which copies this member takes for others. With "all" it is asked first, and keeps every
        /// path that it may read. With "some" it takes its share, and with "own" no new ones.
        copies: CopyPolicy = Text("some") => one(value::copy_policy);
        /// Most bytes of log stored per node of the cluster, 300 to 500 a path. Records beyond that
        /// are ignored until the log shrinks. Use the same value on all nodes.
        log_max: u64 = Text("1 GiB") => size(2 << 20, 1 << 40);
        /// Most bytes of NARs a second sent to other nodes, at least 64 KiB. Relayed connections of
        /// others do not count. Unset means no limit.
        upload_rate_max: Option<u64> = Unset("20 MB") => optional(value::upload_rate);
        /// TCP congestion control for what this node sends to other nodes, by its name in Linux;
        /// "system" means the system's default. That is also used if the system lacks or refuses
        /// the named one. BBR keeps a lossy line busy, but may take more than its share of a line.
        congestion_control: Option<String> = Text(DEFAULT_CONGESTION_CONTROL) => one(value::congestion_control);
    } derives is_listen_set: bool;

    struct NixStoreConfig in "nix-store" {
        /// Whether to offer this machine's Nix store to the cluster, whose members can then find
        /// out which programs are installed here. Unset leaves it to `attic-node share`.
        share: Option<bool> = Unset("true") => optional(value::switch);
        /// Whether to substitute from the Nix stores of other members.
        take: bool = Text("true") => one(value::switch);
        /// Paths signed by one of these keys are offered to all members, and accepted from them.
        /// Name only keys of external caches that anybody may read.
        public_keys: Vec<PublicKey> = ListOf(NIXOS_KEY) => list(value::public_key);
        /// Names of paths that are never offered, nor pushed by queue or watch-store, without the
        /// hash; * stands for any characters. While one of them can match no name, or looks like a
        /// regular expression, all are left out.
        exclude: Vec<String> = EmptyList => list(value::name_pattern);
        /// Whether to offer source trees, archives, patches and other downloads too.
        share_sources: bool = Text("false") => one(value::switch);
        /// Whether to sign and offer the packages that any user of this machine has built. The node
        /// must be a writer of local-builds-cache. False leaves it to `attic-node share on --builds`.
        share_local_builds: bool = Text("false") => one(value::switch);
        /// The cache that signs local builds, and whose readers may fetch them.
        local_builds_cache: CacheName = Text("main") => one(value::cache_name);
        /// Whether paths from the stores of members are stored in this node's cache, like those
        /// from an upstream.
        keep_copies: bool = Text("false") => one(value::switch);
        /// Shell command that runs every 10 seconds. Unless it exits with 1, the machine is spared
        /// as after `share pause`.
        pause_when: Option<String> = Unset("! PATH=$PATH:/lib/systemd systemd-ac-power") => optional(value::text);
        /// Directory that holds nix/store and nix/var, as for `nix --store`.
        root: PathBuf = Text("/") => path();
    }

    struct BuildOnceConfig in "build-once" {
        /// How long Nix waits for a member that is building the same derivation, before it builds
        /// that itself. Only counts after `attic-node build-once on`.
        wait_max: Duration = Text("10m") => one(value::timeout);
    }

    struct S3Config in "s3" {
        /// Bucket that nodes of the cluster share. Only a keeper writes pushed paths to it; other
        /// nodes need just read access. Unset means none.
        bucket: String = Unset("nix-cache") => one(value::trimmed);
        /// URL of the server. Unset means AWS's for the region.
        endpoint: Option<String> = Unset("https://s3.example.org") => optional(value::s3_endpoint);
        /// Region that requests are signed for. Unset means us-east-1, or without an endpoint
        /// AWS_REGION if that is set.
        region: Option<String> = Unset("us-east-1") => optional(value::trimmed);
        /// Prefix of all keys in the bucket, such as "nix/"; no slash is added. Each cluster has
        /// its own prefix below it.
        prefix: String = Text("") => one(value::trimmed);
        /// Whether URLs name the bucket in their path and not in their host. Unset means yes where
        /// an endpoint is named.
        path_style: Option<bool> = Unset("true") => optional(value::switch);
        /// File with the id of the access key. Unset means the sources of the AWS SDK: environment,
        /// profile, web identity, container, instance.
        access_key_id_file: Option<PathBuf> = Unset("/etc/attic-node/s3-key-id") => optional_path();
        /// File with the secret of the access key; goes with access-key-id-file.
        secret_access_key_file: Option<PathBuf> = Unset("/etc/attic-node/s3-secret")
            => optional_path();
        /// How long `s3 gc` leaves a pack in the bucket after first finding that nothing needs it.
        /// The pack is already safe to delete; the delay lets reads in flight finish.
        grace: Duration = Text("24h") => one(value::duration);
        /// Period in which a keeper reads its share of the bucket's packs once, to detect
        /// corruption early; 0s is never. The default reads 3 GB a day per TB, over all keepers.
        scrub_period: Duration = Text("1y") => one(value::duration);
    } derives key_files: Option<(PathBuf, PathBuf)>;

    struct PullThroughConfig in "pull-through" {
        /// How long to wait for upstreams to find a path before Nix gets a 404. The lookup
        /// continues in the background. Retries at an overloaded upstream add up to 5 seconds.
        deadline: Duration = Text("2s") => one(value::deadline);
        /// How long to remember that no upstream has a path; a push of the path clears this. An
        /// upstream that sent a wrong NAR, or none, is skipped for that NAR equally long, up to 10
        /// minutes.
        negative_ttl: Duration = Text("60s") => one(value::duration);
        /// NARs fetched from upstreams at once; more wait. Each takes some MiB of memory, and what
        /// its compression needs: 256 MiB of xz at the very most.
        downloads_max: usize = Text("32") => count(1, 256);
        /// Whether a path that members have may come from the external cache that has signed it, if
        /// that is faster and the system's nix.conf names it. False spares a metered line.
        public_caches: bool = Text("true") => one(value::switch);
        /// HTTP proxy for upstreams, other external caches, members' public URLs, OpenID Connect and
        /// `import`, or "off". Unset means https_proxy, http_proxy or all_proxy of the environment.
        proxy: Option<String> = Unset("http://proxy.example.org:3128") => optional(value::proxy);
        /// Hosts, domains and networks that are reached without that proxy, besides those in the
        /// variable no_proxy.
        no_proxy: Vec<String> = EmptyList => list(value::trimmed);
    } derives proxies: ProxySettings;

    struct LogConfig in "log" {
        /// Log filter: off, error, warn, info, debug or trace, or a list such as
        /// "info,attic_store=debug".
        level: String = Text("info") => one(value::log_filter);
        /// URL of an OpenTelemetry collector. It receives a span for each request, with child spans
        /// for requests to other nodes and upstreams. Spans contain no names or hashes.
        otlp_endpoint: Option<String> = Unset("http://127.0.0.1:4318")
            => optional(value::collector_url);
    }

    struct UpstreamConfig in "upstream" {
        /// A binary cache to query for paths that neither this node nor its cluster has. Its paths
        /// are stored here and served with their original signatures. http, https, or s3 with the
        /// parameters endpoint, region and scheme, as in Nix.
        url: Url = Unset("https://cache.nixos.org")
            => required(value::upstream_url, "the URL of a binary cache");
        /// Keys trusted for this upstream, as in Nix's trusted-public-keys. At least one; a path
        /// signed by none of them counts as missing.
        public_keys: Vec<PublicKey> = EmptyList => nonempty(value::public_key, KEY_EXPECTED);
        /// Lower values are queried first, equal values in parallel. Unset means the priority in
        /// the upstream's nix-cache-info, or 40 until that is fetched.
        priority: Option<i32> = Unset("40") => optional(value::priority);
        /// Caches of this node whose missing paths are looked up there. Empty means all public
        /// caches. A private cache must be named, because the upstream sees which paths are
        /// requested.
        caches: Vec<CacheName> = EmptyList => list(value::cache_name);
        /// A netrc file with an entry for the host. It makes the upstream private: its paths go only
        /// to private ones of the named caches. This file and the next three are read again when
        /// they change.
        netrc_file: Option<PathBuf> = Unset("/run/secrets/netrc") => optional_path();
        /// File with a bearer token, in place of netrc-file.
        token_file: Option<PathBuf> = Unset("/run/secrets/upstream-token") => optional_path();
        /// File with the id of the access key of an s3 upstream, which is private too. Unset means
        /// the sources of the AWS SDK.
        access_key_id_file: Option<PathBuf> = Unset("/run/secrets/s3-key-id") => optional_path();
        /// File with the secret of that key.
        secret_access_key_file: Option<PathBuf> = Unset("/run/secrets/s3-secret") => optional_path();
        /// Whether the paths of a private upstream also go to public ones of the named caches,
        /// where everybody can read them.
        allow_public: bool = Text("false") => one(value::switch);
        /// Time to connect.
        connect_timeout: Duration = Text("5s") => one(value::timeout);
        /// Longest silence in the middle of an answer or before it.
        timeout: Duration = Text("15s") => one(value::timeout);
    }

    struct CacheConfig in "cache" {
        /// A cache to create and configure at each start, after joining with mesh.ticket-file. Unset
        /// keys change nothing, and removing the table does not destroy the cache.
        name: CacheName = Unset("team") => required(value::cache_name, "the name of a cache");
        /// Whether it can be read without a token. A new cache is private. Over https or through a proxy,
        /// main needs a token unless this is true.
        public: Option<bool> = Unset("false") => optional(value::switch);
        /// Whether the cluster has it. A new cache is shared if this node may write that name.
        shared: Option<bool> = Unset("true") => optional(value::switch);
        /// Nix asks substituters with lower values first.
        priority: Option<i32> = Unset("30") => optional(value::priority);
        /// How long a path stays after it was last read or pushed; 0s is for ever.
        retention_period: Option<Duration> = Unset("90d") => optional(value::duration);
        /// Most bytes of NARs that it may hold on this node; 0 is no limit.
        quota: Option<u64> = Unset("100 GiB") => optional(value::size);
        /// File with its secret signing key. Earlier keys stay valid until they are retired.
        key_file: Option<PathBuf> = Unset("/run/secrets/cache-key") => optional_path();
    }

    struct OidcConfig in "oidc" {
        /// An identity provider (OpenID Connect) whose tokens `token exchange` trades for tokens of
        /// this node, valid for an hour. Its keys are fetched by https, unless it runs on this
        /// machine.
        issuer: String = Unset("https://token.actions.githubusercontent.com")
            => required(value::issuer, "the URL of an issuer");
        /// Audience (aud) that its tokens must name. Make it unique to this cluster: anyone who
        /// receives a token for this audience can exchange it.
        audience: String = Unset("https://cache.example.org")
            => required(value::text, "an audience");
        /// Required claims, as "repository=acme/*", where "*" stands for any characters. All must
        /// match. At least one, as anybody can get a token from a public provider.
        claims: Vec<(String, String)> = EmptyList => nonempty(value::claim, CLAIM_EXPECTED);
        /// Caches that may be read then; names may hold "*".
        pull: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches that may be pushed to; names may hold "*".
        push: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches of which paths may be removed; names may hold "*".
        delete: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches that may be made; names may hold "*".
        create_cache: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches that may be configured; names may hold "*".
        configure_cache: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches whose retention period may be set; names may hold "*".
        configure_cache_retention: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
        /// Caches that may be destroyed; names may hold "*".
        destroy_cache: Vec<CachePattern> = EmptyList => list(value::cache_pattern);
    } derives caches: CacheRights;
}

/// The `tls-` keys of section `[http]`, if they name a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsConfig {
    pub(crate) listen: SocketAddr,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// Sections that repeat, as `[[name]]`. Variables and flags cannot set their keys.
pub(super) const REPEATED_SECTIONS: [&str; 3] = ["upstream", "cache", "oidc"];

/// The keys outside of [`REPEATED_SECTIONS`].
pub(super) fn single_keys() -> impl Iterator<Item = &'static KeyDefinition> {
    KEYS.iter()
        .filter(|key| !REPEATED_SECTIONS.contains(&key.section))
}

/// The key of cache.nixos.org.
pub const NIXOS_KEY: &str = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";

const KEY_EXPECTED: &str = "at least one key, as in Nix's trusted-public-keys: what nobody is \
                          trusted to have signed cannot be passed on";
const CLAIM_EXPECTED: &str =
    "at least one, as \"repository=acme/*\": others have tokens of this issuer, too";
