//! The name, default and description of every configuration key.
//!
//! The file format, the environment variables, `config show --defaults` and the typed
//! configuration all read this table.

/// One key.
#[derive(Debug)]
pub struct Key {
    /// Section of the file, empty for keys above the first section.
    pub section: &'static str,
    /// Name within its section.
    pub name: &'static str,
    /// The default value.
    pub default: Default,
    /// Description: one or more full sentences, without line breaks.
    pub doc: &'static str,
}

/// The default value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Default {
    /// This value.
    Text(&'static str),
    /// An empty list.
    EmptyList,
    /// A list of this one item.
    ListOf(&'static str),
    /// No value; its doc says what that means. Holds an example.
    Unset(&'static str),
}

impl Key {
    /// `section.name`, or the bare name above the first section.
    pub fn full_name(&self) -> String {
        if self.section.is_empty() {
            return self.name.to_owned();
        }
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that sets it: `ATTIC_NODE_HTTP_LISTEN`.
    pub fn env_name(&self) -> String {
        let name = self
            .full_name()
            .replace(['.', '-'], "_")
            .to_ascii_uppercase();
        format!("{ENV_PREFIX}{name}")
    }

    /// Whether the key accepts an unquoted number or boolean. Free-text keys do not.
    pub(super) fn may_be_bare(&self) -> bool {
        match self.default {
            Default::EmptyList | Default::ListOf(_) => false,
            Default::Text(text) | Default::Unset(text) => {
                matches!(text, "true" | "false") || text.starts_with(|c: char| c.is_ascii_digit())
            }
        }
    }

    /// The key called `full_name`.
    pub fn find(full_name: &str) -> Option<&'static Key> {
        KEYS.iter().find(|key| key.full_name() == full_name)
    }

    /// The key of a table in a list called `full_name`.
    pub fn find_listed(full_name: &str) -> Option<&'static Key> {
        listed_keys().find(|key| key.full_name() == full_name)
    }
}

/// A repeatable table. Variables and flags cannot set its keys.
#[derive(Debug)]
pub struct List {
    /// As in `[[name]]`.
    pub name: &'static str,
    /// The keys of each table.
    pub keys: &'static [Key],
}

impl List {
    /// The list called `name`.
    pub fn find(name: &str) -> Option<&'static List> {
        LISTS.iter().find(|list| list.name == name)
    }
}

/// All lists, in the order they are shown.
pub const LISTS: &[List] = &[
    List {
        name: "upstream",
        keys: UPSTREAM_KEYS,
    },
    List {
        name: "oidc",
        keys: OIDC_KEYS,
    },
];

/// The keys of all lists.
pub(super) fn listed_keys() -> impl Iterator<Item = &'static Key> {
    LISTS.iter().flat_map(|list| list.keys)
}

/// The key of cache.nixos.org.
pub const NIXOS_KEY: &str = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";

/// The prefix of all environment variables.
pub const ENV_PREFIX: &str = "ATTIC_NODE_";

/// All keys, in the order they are shown.
pub const KEYS: &[Key] = &[
    Key {
        section: "",
        name: "data-dir",
        default: Default::Unset("/var/lib/attic-node"),
        doc: "Directory for all of the node's data. Here and in all other paths a leading ~/ is \
              the home folder; variables are not expanded. Unset means \
              $XDG_DATA_HOME/attic-node, and ~/.local/share/attic-node without that variable.",
    },
    Key {
        section: "http",
        name: "listen",
        default: Default::Text("127.0.0.1:7745"),
        doc: "Address and port to serve on. Port 0 takes a free one. On an address that is not \
              a loopback one, everybody who can reach it may read public caches.",
    },
    Key {
        section: "http",
        name: "unix-socket",
        default: Default::Unset("/run/attic-node/node.sock"),
        doc: "Unix socket to serve on as well. Unset means node.sock in the data directory; \
              \"off\" means none.",
    },
    Key {
        section: "http",
        name: "allowed-hosts",
        default: Default::EmptyList,
        doc: "Host names under which clients may address this node. IP addresses, localhost and the \
              host of public-url are always allowed; any other name is answered 421, so that a web \
              page cannot reach the node through a name it controls.",
    },
    Key {
        section: "http",
        name: "public-url",
        default: Default::Unset("https://cache.example.org"),
        doc: "URL at which clients reach this node, as named by `use --print` and to attic's \
              client; tickets name its host. Unset means the URL of the client's request.",
    },
    Key {
        section: "http",
        name: "tls-certificate",
        default: Default::Unset("/etc/attic-node/fullchain.pem"),
        doc: "PEM file with a certificate and its chain; read again when it changes. Unset means \
              no https.",
    },
    Key {
        section: "http",
        name: "tls-key",
        default: Default::Unset("/etc/attic-node/key.pem"),
        doc: "PEM file with the private key of the certificate.",
    },
    Key {
        section: "http",
        name: "tls-listen",
        default: Default::Text("0.0.0.0:7747"),
        doc: "Address and port to serve https on, beside plain HTTP on `listen`.",
    },
    Key {
        section: "http",
        name: "connections-max",
        default: Default::Text("4096"),
        doc: "Connections open at once. Above this limit the longest idle connection is closed, \
              or the new connection if all are busy.",
    },
    Key {
        section: "http",
        name: "header-timeout",
        default: Default::Text("10s"),
        doc: "Time a client has to send the head of a request, from its first byte.",
    },
    Key {
        section: "http",
        name: "idle-timeout",
        default: Default::Text("90s"),
        doc: "Time a connection may wait for its next request.",
    },
    Key {
        section: "http",
        name: "body-idle-timeout",
        default: Default::Text("60s"),
        doc: "Longest pause between two pieces of a request body.",
    },
    Key {
        section: "http",
        name: "send-idle-timeout",
        default: Default::Text("10m"),
        doc: "Time after which a client that takes no more bytes of its answer is dropped.",
    },
    Key {
        section: "http",
        name: "shutdown-timeout",
        default: Default::Text("30s"),
        doc: "Time that requests under way get to finish when the node stops.",
    },
    Key {
        section: "http",
        name: "narinfo-memory",
        default: Default::Text("32 MiB"),
        doc: "Memory for narinfo answers kept ready to send.",
    },
    Key {
        section: "store",
        name: "size-cap",
        default: Default::Unset("100 GiB"),
        doc: "Disk space for stored NARs. Above it, closures unused for longest are evicted, \
              pinned ones never. Unset means no limit.",
    },
    Key {
        section: "store",
        name: "pack-size",
        default: Default::Text("64 MiB"),
        doc: "Size at which a pack file is sealed and the next one begun; at most a sixteenth of \
              size-cap.",
    },
    Key {
        section: "store",
        name: "nar-size-max",
        default: Default::Text("256 GiB"),
        doc: "Largest NAR that is accepted, uncompressed. Larger ones are answered 413.",
    },
    Key {
        section: "store",
        name: "upload-grace",
        default: Default::Text("24h"),
        doc: "How long an uploaded NAR is kept for a narinfo that names it. Nix sends all NARs \
              of a closure before the first narinfo.",
    },
    Key {
        section: "store",
        name: "threads",
        default: Default::Text("0"),
        doc: "Threads that hash and compress. 0 means one per processor.",
    },
    Key {
        section: "push",
        name: "body-max",
        default: Default::Text("32 MiB"),
        doc: "Largest request body of the push API. Set it to what a proxy in between lets pass.",
    },
    Key {
        section: "push",
        name: "session-idle",
        default: Default::Text("1h"),
        doc: "Time after which an unused push session ends; chunks it sent may then be collected.",
    },
    Key {
        section: "push",
        name: "sessions-max",
        default: Default::Text("1024"),
        doc: "Push sessions open at once, half of them by one client. Above it, unused ones end, or new ones wait.",
    },
    Key {
        section: "push",
        name: "uploads-max",
        default: Default::Text("16"),
        doc: "Request bodies received at once; further requests wait.",
    },
    Key {
        section: "auth",
        name: "token-keys",
        default: Default::EmptyList,
        doc: "Files with keys for verifying tokens that this node did not issue: an HS256 secret \
              in base64, or an RSA key, private or public, as PEM or base64-encoded PEM. The \
              values of attic's ATTIC_SERVER_TOKEN_HS256_SECRET_BASE64 and related variables \
              work.",
    },
    Key {
        section: "auth",
        name: "token-issuer",
        default: Default::Unset("https://auth.example.org"),
        doc: "Issuer (iss) that tokens signed with these keys must name. Unset means any.",
    },
    Key {
        section: "auth",
        name: "token-audiences",
        default: Default::EmptyList,
        doc: "Audiences (aud) accepted in tokens signed with these keys. Empty means any.",
    },
    Key {
        section: "gc",
        name: "interval",
        default: Default::Text("6h"),
        doc: "Time between two garbage collections, of this node's disk and, on a keeper, of the shared \
              bucket. One of the disk runs earlier when the size cap is near.",
    },
    Key {
        section: "gc",
        name: "default-retention-period",
        default: Default::Text("0s"),
        doc: "How long a path stays after it was last read or pushed, unless its cache sets a \
              period; 0s is for ever. Paths needed by a pin or a more recently used path stay. A \
              cluster's cache uses the value on the node that made it. A path expires up to 25 \
              hours late, never early; on a lone node, time while the machine is off does not \
              count.",
    },
    Key {
        section: "gc",
        name: "compact-below",
        default: Default::Text("50%"),
        doc: "Pack files of which a smaller share is still needed are rewritten without the rest.",
    },
    Key {
        section: "mesh",
        name: "name",
        default: Default::Unset("build-1"),
        doc: "Name of this node as shown on other nodes: 1 to 64 of [0-9A-Za-z ._-]. Unset means \
              the name of the machine.",
    },
    Key {
        section: "mesh",
        name: "listen",
        default: Default::Text("[::]:7746"),
        doc: "Address and port that the other nodes of the cluster connect to; opened only while \
              this node is in a cluster. \"[::]\" takes IPv4 as well, port 0 takes a free one, \
              \"off\" means this node only connects to others.",
    },
    Key {
        section: "mesh",
        name: "announce",
        default: Default::EmptyList,
        doc: "Addresses under which other nodes reach this one, as multiaddrs \
              (\"/dns4/cache.example.org/tcp/7746\"), where it cannot see them by itself.",
    },
    Key {
        section: "mesh",
        name: "bootstrap",
        default: Default::EmptyList,
        doc: "Addresses of other nodes to connect to, as multiaddrs \
              (\"/ip4/192.0.2.7/tcp/7746\"), besides those that are remembered or found.",
    },
    Key {
        section: "mesh",
        name: "mdns",
        default: Default::Text("true"),
        doc: "Whether to look for the cluster's other nodes in the local network, by mDNS.",
    },
    Key {
        section: "mesh",
        name: "relay-server",
        default: Default::Text("false"),
        doc: "Whether to relay connections between members that cannot reach each other; for a \
              node that all of them reach. At most 64 at a time, of an hour and 4 MiB each: \
              enough for metadata, not for NARs.",
    },
    Key {
        section: "mesh",
        name: "relay-client",
        default: Default::Text("false"),
        doc: "Whether to connect to nodes through the relays in their addresses.",
    },
    Key {
        section: "mesh",
        name: "relays",
        default: Default::EmptyList,
        doc: "Members with relay-server through which this node can be reached, as multiaddrs \
              with their peer ids (\"/ip4/192.0.2.7/tcp/7746/p2p/12D3Koo…\"). Tickets made here \
              include them. Turns relay-client on.",
    },
    Key {
        section: "mesh",
        name: "hole-punching",
        default: Default::Text("false"),
        doc: "Whether two nodes that met through a relay try to connect without it, through the \
              routers between them. Both must want it, and be able to use relays.",
    },
    Key {
        section: "mesh",
        name: "autonat",
        default: Default::Text("false"),
        doc: "Whether to ask other members which addresses of this node they can reach, to put \
              those into tickets, and to find out the same for them. A member can then have this \
              node open a connection to any address, and see whether somebody answers.",
    },
    Key {
        section: "mesh",
        name: "deadline",
        default: Default::Text("250ms"),
        doc: "How long to search the connected nodes and the bucket for a narinfo that nobody is \
              known to have, before Nix gets a 404. The lookup continues in the background.",
    },
    Key {
        section: "mesh",
        name: "replicas",
        default: Default::Text("2"),
        doc: "Number of nodes that store each path pushed here, including this node.",
    },
    Key {
        section: "mesh",
        name: "log-max",
        default: Default::Text("512 MiB"),
        doc: "Most bytes of log stored per node of the cluster, about 300 a path. Records beyond \
              that are ignored until the log shrinks. Use the same value on all nodes.",
    },
    Key {
        section: "mesh",
        name: "upload-rate-max",
        default: Default::Unset("20 MB"),
        doc: "Most bytes a second sent to other nodes. Unset means no limit.",
    },
    Key {
        section: "nix-store",
        name: "share",
        default: Default::Unset("true"),
        doc: "Whether to offer this machine's Nix store to the cluster, whose members can then \
              find out which programs are installed here. Unset leaves it to `attic-node share`.",
    },
    Key {
        section: "nix-store",
        name: "take",
        default: Default::Text("true"),
        doc: "Whether to substitute from the Nix stores of other members.",
    },
    Key {
        section: "nix-store",
        name: "public-keys",
        default: Default::ListOf(NIXOS_KEY),
        doc: "Paths signed by one of these keys are offered to all members, and accepted from \
              them. Name only keys of public caches.",
    },
    Key {
        section: "nix-store",
        name: "exclude",
        default: Default::EmptyList,
        doc: "Names of paths that are never offered, without the hash; * stands for any \
              characters.",
    },
    Key {
        section: "nix-store",
        name: "share-sources",
        default: Default::Text("false"),
        doc: "Whether to offer source trees, archives, patches and other downloads too.",
    },
    Key {
        section: "nix-store",
        name: "share-local-builds",
        default: Default::Text("false"),
        doc: "Whether to sign and offer all paths that any user of this machine has built. The \
              node must be a writer of local-builds-cache.",
    },
    Key {
        section: "nix-store",
        name: "local-builds-cache",
        default: Default::Text("main"),
        doc: "The cache that signs local builds, and whose readers may fetch them.",
    },
    Key {
        section: "nix-store",
        name: "keep-copies",
        default: Default::Text("false"),
        doc: "Whether paths from the stores of members are stored in this node's cache, like those \
              from an upstream.",
    },
    Key {
        section: "nix-store",
        name: "pause-when",
        default: Default::Unset("! systemd-ac-power"),
        doc: "Shell command that runs every 10 seconds. Sharing pauses unless it exits with 1.",
    },
    Key {
        section: "nix-store",
        name: "root",
        default: Default::Text("/"),
        doc: "Directory that holds nix/store and nix/var, as for `nix --store`.",
    },
    Key {
        section: "s3",
        name: "bucket",
        default: Default::Unset("nix-cache"),
        doc: "Bucket that nodes of the cluster share. Only a keeper writes pushed paths to it; \
              other nodes need just read access. Unset means none.",
    },
    Key {
        section: "s3",
        name: "endpoint",
        default: Default::Unset("https://s3.example.org"),
        doc: "URL of the server. Unset means AWS's for the region.",
    },
    Key {
        section: "s3",
        name: "region",
        default: Default::Text("us-east-1"),
        doc: "Region that requests are signed for.",
    },
    Key {
        section: "s3",
        name: "prefix",
        default: Default::Text(""),
        doc: "Prefix of all keys in the bucket, such as \"nix/\"; no slash is added. Each \
              cluster has its own prefix below it.",
    },
    Key {
        section: "s3",
        name: "path-style",
        default: Default::Unset("true"),
        doc: "Whether URLs name the bucket in their path and not in their host. Unset means yes \
              where an endpoint is named.",
    },
    Key {
        section: "s3",
        name: "access-key-id-file",
        default: Default::Unset("/run/secrets/s3-key-id"),
        doc: "File with the id of the access key. Unset means the sources of the AWS SDK: \
              environment, profile, web identity, container, instance.",
    },
    Key {
        section: "s3",
        name: "secret-access-key-file",
        default: Default::Unset("/run/secrets/s3-secret"),
        doc: "File with the secret of the access key; goes with access-key-id-file.",
    },
    Key {
        section: "s3",
        name: "grace",
        default: Default::Text("24h"),
        doc: "How long `s3 gc` leaves a pack in the bucket after first finding that nothing \
              needs it. The pack is already safe to delete; the delay lets reads in flight \
              finish.",
    },
    Key {
        section: "s3",
        name: "scrub-period",
        default: Default::Text("1y"),
        doc: "Period in which a keeper reads its share of the bucket's packs once, to detect \
              corruption early; 0s is never. The default reads 3 GB a day per TB, over all \
              keepers.",
    },
    Key {
        section: "pull-through",
        name: "deadline",
        default: Default::Text("2s"),
        doc: "How long to wait for upstreams to find a path before Nix gets a 404. The lookup \
              continues in the background.",
    },
    Key {
        section: "pull-through",
        name: "negative-ttl",
        default: Default::Text("60s"),
        doc: "How long to remember that no upstream has a path; a push of the path clears this. \
              An upstream that sent a wrong NAR, or none, is skipped for that NAR equally long, \
              up to 10 minutes.",
    },
    Key {
        section: "pull-through",
        name: "downloads-max",
        default: Default::Text("32"),
        doc: "NARs fetched from upstreams at once; more wait. Each takes some MiB of memory, and what \
              its compression needs: 256 MiB of xz at the very most.",
    },
    Key {
        section: "log",
        name: "level",
        default: Default::Text("info"),
        doc: "Log filter: off, error, warn, info, debug or trace, or a list such as \
              \"info,attic_store=debug\".",
    },
    Key {
        section: "log",
        name: "otlp-endpoint",
        default: Default::Unset("http://127.0.0.1:4318"),
        doc: "URL of an OpenTelemetry collector. It receives a span for each request, with child \
              spans for requests to other nodes and upstreams. Spans contain no names or hashes.",
    },
];

/// Keys of an `[[upstream]]` table.
const UPSTREAM_KEYS: &[Key] = &[
    Key {
        section: "upstream",
        name: "url",
        default: Default::Unset("https://cache.nixos.org"),
        doc: "A binary cache to query for paths that neither this node nor its cluster has. Its \
              paths are stored here and served with their original signatures. http or https, \
              without credentials; proxies of the environment are not used.",
    },
    Key {
        section: "upstream",
        name: "public-keys",
        default: Default::EmptyList,
        doc: "Keys trusted for this upstream, as in Nix's trusted-public-keys. At least one; a \
              path signed by none of them counts as missing.",
    },
    Key {
        section: "upstream",
        name: "priority",
        default: Default::Unset("40"),
        doc: "Lower values are queried first, equal values in parallel. Unset means the priority \
              in the upstream's nix-cache-info, or 40 until that is fetched.",
    },
    Key {
        section: "upstream",
        name: "caches",
        default: Default::EmptyList,
        doc: "Caches of this node whose missing paths are looked up there. Empty means all \
              public caches. A private cache must be named, because the upstream sees which \
              paths are requested.",
    },
    Key {
        section: "upstream",
        name: "connect-timeout",
        default: Default::Text("5s"),
        doc: "Time to connect.",
    },
    Key {
        section: "upstream",
        name: "timeout",
        default: Default::Text("15s"),
        doc: "Longest silence in the middle of an answer or before it.",
    },
];

/// Keys of an `[[oidc]]` table.
const OIDC_KEYS: &[Key] = &[
    Key {
        section: "oidc",
        name: "issuer",
        default: Default::Unset("https://token.actions.githubusercontent.com"),
        doc: "An identity provider (OpenID Connect) whose tokens `token exchange` trades for \
              tokens of this node, valid for an hour. Its keys are fetched by https, unless it \
              runs on this machine.",
    },
    Key {
        section: "oidc",
        name: "audience",
        default: Default::Unset("https://cache.example.org"),
        doc: "Audience (aud) that its tokens must name. Make it unique to this cluster: anyone \
              who receives a token for this audience can exchange it.",
    },
    Key {
        section: "oidc",
        name: "claims",
        default: Default::EmptyList,
        doc: "Required claims, as \"repository=acme/*\", where \"*\" stands for any characters. \
              All must match. At least one, as anybody can get a token from a public provider.",
    },
    Key {
        section: "oidc",
        name: "pull",
        default: Default::EmptyList,
        doc: "Caches that may be read then; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "push",
        default: Default::EmptyList,
        doc: "Caches that may be pushed to; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "delete",
        default: Default::EmptyList,
        doc: "Caches of which paths may be removed; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "create-cache",
        default: Default::EmptyList,
        doc: "Caches that may be made; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "configure-cache",
        default: Default::EmptyList,
        doc: "Caches that may be configured; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "configure-cache-retention",
        default: Default::EmptyList,
        doc: "Caches whose retention period may be set; names may hold \"*\".",
    },
    Key {
        section: "oidc",
        name: "destroy-cache",
        default: Default::EmptyList,
        doc: "Caches that may be destroyed; names may hold \"*\".",
    },
];
