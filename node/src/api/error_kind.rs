//! The errors of a node's HTTP API, each with its status and its text for the manual.

/// Declares [`ErrorKind`], whose variants are also the names that clients see.
macro_rules! kinds {
    ($(#[doc = $meaning:literal] $kind:ident = $status:literal,)*) => {
        /// Why a node has refused a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorKind { $(#[doc = $meaning] $kind,)* }

        impl ErrorKind {
            /// In the order of their statuses.
            pub const ALL: &[ErrorKind] = &[$(ErrorKind::$kind,)*];

            /// The field `error` of the answer.
            pub fn name(self) -> &'static str {
                match self { $(ErrorKind::$kind => stringify!($kind),)* }
            }

            pub fn status(self) -> u16 {
                match self { $(ErrorKind::$kind => $status,)* }
            }

            /// A sentence for the manual.
            pub fn meaning(self) -> &'static str {
                match self { $(ErrorKind::$kind => $meaning.trim_start(),)* }
            }
        }
    };
}

kinds! {
    /// The request is malformed.
    BadRequest = 400,
    /// The text is no ticket, or it is damaged.
    BadTicket = 400,
    /// A cache has this name. Only on attic's routes; the others answer `Conflict`.
    CacheAlreadyExists = 400,
    /// The request needs a token.
    Unauthorized = 401,
    /// The token is not valid on this node.
    WrongToken = 403,
    /// The token or the node lacks the right, or the token was revoked.
    Forbidden = 403,
    /// Only an administrator can do this, and this node is none.
    NotIssuer = 403,
    /// The cluster has refused the ticket.
    NotAdmitted = 403,
    /// This node was removed from the cluster.
    Revoked = 403,
    /// There is no such route, path or push session.
    NotFound = 404,
    /// There is no such cache, or the caller may not know of it.
    NoSuchCache = 404,
    /// The node is in no cluster.
    NoCluster = 404,
    /// The node has no bucket.
    NoBucket = 404,
    /// The node has no bucket to collect, but the keepers that the message names have one.
    BucketElsewhere = 404,
    /// The cluster has no such member.
    NoSuchPeer = 404,
    /// The node knows no such ticket.
    NoSuchTicket = 404,
    /// The route does not take this method.
    MethodNotAllowed = 405,
    /// The request's body did not arrive in time.
    Timeout = 408,
    /// The request contradicts what the node has.
    Conflict = 409,
    /// The node is in a cluster already.
    InCluster = 409,
    /// The node would take the key of the cluster with it.
    HoldsClusterKey = 409,
    /// The node would leave with paths that no other member has taken over.
    WouldLosePaths = 409,
    /// The time of the ticket has run out.
    TicketExpired = 410,
    /// The ticket has admitted as many nodes as it may.
    TicketUsedUp = 410,
    /// The request does not state its length.
    LengthRequired = 411,
    /// The body or the NAR is beyond a limit.
    TooLarge = 413,
    /// The node does not read this type or compression.
    Unsupported = 415,
    /// The host name is not among `http.allowed-hosts`.
    Misdirected = 421,
    /// The node has failed. Its log has the cause.
    Internal = 500,
    /// Try again after the time in `Retry-After`.
    Busy = 503,
    /// No member that was needed has answered.
    NobodyReached = 504,
    /// The bucket's server has not answered, or its answer is of no use.
    BucketFailed = 504,
    /// The node's disk is full.
    DiskFull = 507,
    /// There is no room below `store.size-cap`.
    CapReached = 507,
    /// There is no room below the cache's quota.
    QuotaReached = 507,
}

impl ErrorKind {
    /// `None` for the name of a newer node.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }
}
