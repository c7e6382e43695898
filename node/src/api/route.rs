//! What a declaration in [`routes`](super::routes) can say about a route.
//!
//! A *guest* is a user of the node's machine who calls over the guest socket, without a token. A *visitor* calls a node
//! with a public URL from outside, without a valid token.

use crate::api::PREFIX;
use crate::api::rights::Rights;

#[derive(Clone, Copy, Debug)]
pub struct ApiRoute {
    pub method: &'static str,
    /// Has a `{name}` for each parameter. The parameter `{name}` itself is the cache that a right applies to.
    pub path: &'static str,
    /// The route's heading in the manual.
    pub section: &'static str,
    /// Empty if the manual leaves the route out.
    pub summary: &'static str,
    pub access: Access,
    pub is_for_guests: bool,
    pub is_for_visitors: bool,
    pub needs_cluster: bool,
    pub is_push: bool,
    pub is_repeatable: bool,
    pub patience: Patience,
}

/// Who may call a route, besides the admin.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    Admin,
    Right(CacheRight),
    /// Whoever may read the cache, which needs no token if the cache is public.
    Reader,
    /// A token. The handler checks its right to push, because the body or the session names the cache.
    Writer,
    /// A token that is not revoked. The handler shows or does only what its rights allow.
    AnyToken,
    /// The handler shows each caller only what it may see.
    Anyone,
    /// The handler checks for the right of this name, and refuses in the format of attic.
    Attic(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub enum CacheRight {
    Pull,
    Delete,
    Pin,
    /// The right to change any of the settings. The handler checks which ones.
    Configure,
    Destroy,
}

/// How long a client waits for a node that is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    Short,
    Usual,
    Unlimited,
}

impl ApiRoute {
    pub(crate) const fn closed(
        method: &'static str,
        path: &'static str,
        section: &'static str,
        summary: &'static str,
    ) -> Self {
        Self {
            method,
            path,
            section,
            summary: summary.trim_ascii_start(),
            access: Access::Admin,
            is_for_guests: false,
            is_for_visitors: false,
            needs_cluster: true,
            is_push: false,
            is_repeatable: true,
            patience: Patience::Usual,
        }
    }

    pub(crate) const fn allow(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Admits guests too, but only for a public cache. The handler omits what is private.
    pub(crate) const fn guests(mut self) -> Self {
        self.is_for_guests = true;
        self
    }

    /// Lets a visitor do what [`allow`](Self::allow) grants to a caller without a token.
    pub(crate) const fn visitors(mut self) -> Self {
        self.is_for_visitors = true;
        self
    }

    /// Answers while the node starts, when a cache of the cluster still looks like a local one. Other routes wait, even
    /// for a local cache, since the reply would tell a stranger which private caches exist.
    pub(crate) const fn before_cluster(mut self) -> Self {
        self.needs_cluster = false;
        self
    }

    /// Counts the route's requests as pushes, to which background copies yield.
    pub(crate) const fn pushes(mut self) -> Self {
        self.is_push = true;
        self
    }

    /// Forbids a client to repeat a request that the node may have received.
    pub(crate) const fn once(mut self) -> Self {
        self.is_repeatable = false;
        self
    }

    /// For a command that must also work when the node hangs.
    pub(crate) const fn fail_fast(mut self) -> Self {
        self.patience = Patience::Short;
        self
    }

    /// For a route that responds only when long work is done.
    pub(crate) const fn slow(mut self) -> Self {
        self.patience = Patience::Unlimited;
        self
    }

    pub fn absolute_path(&self) -> String {
        if self.path.starts_with('/') {
            self.path.to_owned()
        } else {
            format!("{PREFIX}{}", self.path)
        }
    }
}

impl CacheRight {
    pub(crate) fn is_among(self, rights: &Rights) -> bool {
        match self {
            Self::Pull => rights.pull,
            Self::Delete => rights.delete,
            Self::Pin => rights.pin,
            Self::Configure => rights.configure || rights.configure_retention,
            Self::Destroy => rights.destroy,
        }
    }
}
