//! Decides from the node's response which paths to send. Does no I/O.

use std::collections::BTreeSet;

use attic_node_core::api::PushSession;
use attic_store::narinfo::PathInfo;
use attic_store::signature::{PublicKey, Signature, TrustedKeys};
use attic_store::store_path::StoreDir;

use crate::nix::LocalPath;
use crate::push::Upstream;

/// A path and its verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The path.
    pub path: LocalPath,
    /// The decision for this path.
    pub verdict: Verdict,
}

/// Whether to send a path, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The cache lacks the path.
    Send {
        /// An upstream key named by a signature that does not verify. The path is therefore not
        /// known to be upstream.
        unproven: Option<String>,
    },
    /// The cache has the path.
    Cached,
    /// An upstream key signed the path.
    Upstream {
        /// Name of the key.
        key: String,
    },
    /// The NAR exceeds the node's size limit.
    TooLarge {
        /// The limit in bytes.
        nar_size_max: u64,
    },
    /// A NAR of this size does not fit below the size cap of the node.
    NoRoom {
        /// The remaining room in bytes.
        room: u64,
    },
}

/// Which of the missing paths the cache does not want.
#[derive(Clone, Debug)]
pub struct Filter {
    upstream: TrustedKeys,
    /// Upstream keys known only by name, whose signatures cannot be verified.
    names: BTreeSet<String>,
    in_force: bool,
}

impl Filter {
    /// Builds the filter from the cache's settings, which `upstream` may override. Malformed keys
    /// are ignored.
    pub fn new(session: &PushSession, upstream: Upstream) -> Filter {
        let keys = session.skip_signed_by.iter();
        Filter {
            upstream: keys
                .filter_map(|key| key.parse::<PublicKey>().ok())
                .collect(),
            names: session.upstream_key_names.iter().cloned().collect(),
            in_force: upstream == Upstream::Skip && !session.cache_everything,
        }
    }

    /// The verdict for a missing path. Signatures must verify, unless their key is known only by
    /// name.
    fn verdict(&self, path: &LocalPath, store_dir: &StoreDir) -> Verdict {
        let signatures = &path.info.signatures;
        match self
            .upstream
            .verify(&path.info.fingerprint(store_dir), signatures)
        {
            Some(key) if self.in_force => Verdict::Upstream {
                key: key.name().to_owned(),
            },
            Some(_) => Verdict::Send { unproven: None },
            None => {
                let mut names = signatures.iter().map(Signature::key_name);
                if let Some(key) = names.find(|name| self.in_force && self.names.contains(*name)) {
                    return Verdict::Upstream {
                        key: key.to_owned(),
                    };
                }
                let named = signatures.iter().find(|signature| self.names(signature));
                let unproven = named.map(|signature| signature.key_name().to_owned());
                Verdict::Send { unproven }
            }
        }
    }

    /// Removes signatures that name an upstream key but do not verify.
    fn strip(&self, info: &mut PathInfo, store_dir: &StoreDir) {
        let fingerprint = info.fingerprint(store_dir);
        let good = |signature: &Signature| {
            let alone = std::slice::from_ref(signature);
            !self.names(signature) || self.upstream.verify(&fingerprint, alone).is_some()
        };
        info.signatures.retain(good);
    }

    /// Whether the signature bears the name of an upstream key.
    fn names(&self, signature: &Signature) -> bool {
        self.upstream
            .keys()
            .iter()
            .any(|key| key.name() == signature.key_name())
    }
}

/// Assigns each path a verdict, preserving order. Removes signatures that name an upstream key but
/// do not verify.
pub fn decide(
    paths: Vec<LocalPath>,
    store_dir: &StoreDir,
    session: &PushSession,
    filter: &Filter,
) -> Vec<Planned> {
    let missing: BTreeSet<_> = session.missing.iter().collect();
    let (nar_size_max, room) = (session.nar_size_max, session.room.unwrap_or(u64::MAX));
    let verdict = |path: &LocalPath| {
        if !missing.contains(path.info.path.hash()) {
            return Verdict::Cached;
        }
        match filter.verdict(path, store_dir) {
            Verdict::Send { .. } if path.info.nar_size > nar_size_max => {
                Verdict::TooLarge { nar_size_max }
            }
            Verdict::Send { .. } if path.info.nar_size > room => Verdict::NoRoom { room },
            verdict => verdict,
        }
    };
    let plan = |mut path: LocalPath| {
        let verdict = verdict(&path);
        filter.strip(&mut path.info, store_dir);
        Planned { path, verdict }
    };
    paths.into_iter().map(plan).collect()
}

/// How many paths got which verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// To be sent.
    pub send: u64,
    /// In the cache.
    pub cached: u64,
    /// Signed upstream.
    pub upstream: u64,
    /// Too large for the node.
    pub too_large: u64,
}

impl Tally {
    /// Counts the verdicts of a plan.
    pub fn of(plan: &[Planned]) -> Tally {
        let mut tally = Tally::default();
        for planned in plan {
            *match planned.verdict {
                Verdict::Send { .. } => &mut tally.send,
                Verdict::Cached => &mut tally.cached,
                Verdict::Upstream { .. } => &mut tally.upstream,
                Verdict::TooLarge { .. } | Verdict::NoRoom { .. } => &mut tally.too_large,
            } += 1;
        }
        tally
    }
}
