//! A *caveat* says what an operation could not do, or what the operator still has to do. The command line and the web
//! page show the same ones.
//!
//! The page gets the lines with the reply, with their commands written for the node's machine. If the reply has the
//! facts too, the command line calls its `caveats` method instead, so that the commands fit the user's own shell.

use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use crate::api::admins::MemberRightsReply;
use crate::api::advice::invite_command;
use crate::api::caches::CacheView;
use crate::api::cluster::{LostPath, LostPaths, NodeId, RevokeReply};
use crate::api::command_hints::ShellContext;
use crate::api::paths::RemoveReply;
use crate::api::tickets::RevocationPlan;

/// One line for the operator. It begins with a word, has no full stop, and its commands are in backticks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caveat {
    pub kind: CaveatKind,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaveatKind {
    Warning,
    /// An entry of the list that the previous warning introduces.
    Item,
    /// A next step.
    Hint,
}

/// A reply with one more field, `caveats`, which is absent if there are none.
#[derive(Debug, Serialize, Deserialize)]
pub struct WithCaveats<T> {
    #[serde(flatten)]
    pub reply: T,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<Caveat>,
}

impl<T> WithCaveats<T> {
    /// Rewrites the commands of the caveats for `shell`.
    pub(crate) fn adapted(mut self, shell: &ShellContext) -> Self {
        for caveat in &mut self.caveats {
            caveat.text = shell.adapt_commands(&caveat.text);
        }
        self
    }
}

impl RemoveReply {
    pub fn caveats(&self) -> Vec<Caveat> {
        let mut caveats = Vec::new();
        if self.unheard {
            caveats.push(unheard("they serve these paths"));
        }
        for path in &self.needed_by {
            let text = format!("the path {path} stays in the cache, and needs a removed path");
            caveats.push(warning(text));
        }
        for pinned in &self.pinned {
            let pin = match pinned.pin.as_str() {
                "" => "a pin".to_owned(),
                name => format!("pin {name}"),
            };
            caveats.push(warning(format!("kept {}: {pin} needs it", pinned.path)));
        }
        caveats
    }
}

impl RevocationPlan {
    /// What an administrator should know before she revokes the machines in `revoked`. `now` is in Unix seconds.
    pub fn caveats(&self, revoked: &[NodeId], now: u64) -> Vec<Caveat> {
        let mut caveats = Vec::new();
        for ticket in &self.tickets {
            let others = ticket.users(revoked);
            if others.is_empty() {
                continue;
            }
            caveats.push(warning(format!(
                "this also withdraws the ticket {}, which others have used too: {}",
                ticket.id,
                others.join(", ")
            )));
            let effect = if ticket.used_by_jobs {
                "members stay, but CI jobs fail until they have a new ticket"
            } else {
                "they stay members; for further machines, print a new ticket"
            };
            let days = ticket
                .expires
                .saturating_sub(now)
                .div_ceil(24 * 60 * 60)
                .max(1);
            caveats.push(hint(format!(
                "{effect}: `{}`",
                invite_command(ticket, days)
            )));
        }
        if self.was_admin {
            caveats.extend(former_admin());
        }
        caveats
    }
}

impl RevokeReply {
    /// `node` is the revoked member, and `caches` are those of the node that has revoked it.
    pub fn caveats(&self, node: NodeId, caches: &[CacheView]) -> Vec<Caveat> {
        let mut caveats = Vec::new();
        if self.unheard {
            caveats.push(unheard("they go on talking to it"));
        }
        match self.tickets_withdrawn {
            0 => {}
            1 => caveats.push(warning(
                "the ticket that admitted it is withdrawn, with its remaining uses",
            )),
            tickets => caveats.push(warning(format!(
                "the {tickets} tickets that admitted it are withdrawn, with their remaining uses"
            ))),
        }
        if self.lacks_keeper {
            caveats.extend(missing_keeper());
        }
        caveats.extend(lost_paths(&self.without_copy));
        // A certificate that an administrator has issued or renewed does not show the ticket with which the node joined.
        for id in &self.open_tickets {
            caveats.push(warning(format!(
                "if its user knows the open ticket {id}, it can join again under a new id"
            )));
            caveats.push(hint(format!(
                "only then withdraw that ticket, which also stops the CI jobs that use it: \
                 `attic-node ticket revoke {id}`"
            )));
        }
        for cache in &self.caches {
            let is_public = caches.iter().any(|view| view.public && view.name == *cache);
            caveats.extend(orphaned_cache(cache, is_public));
        }
        if self.was_admin {
            caveats.extend(former_admin());
        }
        for cache in &self.keys_to_rotate {
            caveats.extend(exposed_key(node, cache.as_str()));
        }
        caveats
    }
}

impl MemberRightsReply {
    /// `node` is the member whose rights have changed.
    pub fn caveats(&self, node: NodeId) -> Vec<Caveat> {
        let mut caveats = Vec::new();
        if self.unheard {
            caveats.push(unheard("its earlier rights apply for them"));
        }
        caveats.extend(unmatched_patterns(&self.unknown_caches));
        // A member that may no longer sign for a cache still knows its key. With `no_key`, it may still write the cache.
        for cache in &self.keys_to_rotate {
            if self.no_key {
                caveats.push(warning(format!(
                    "it was once given the signing key of \"{cache}\", which must be rotated"
                )));
                caveats.push(hint(rotation(cache)));
            } else {
                caveats.extend(exposed_key(node, cache));
            }
        }
        caveats
    }
}

/// Warns that no other member has received a change. `effect` is a clause that says how the others behave until they
/// do, such as "its earlier rights apply for them".
pub(crate) fn unheard(effect: &str) -> Caveat {
    unheard_until(effect, "one of them meets this node")
}

/// Like `unheard`, for an `effect` that something else has to `end`.
pub fn unheard_until(effect: &str, end: &str) -> Caveat {
    warning(format!("no other member was reached: {effect} until {end}"))
}

/// For the patterns of a member's rights that may be misspelt.
pub fn unmatched_patterns(patterns: &[String]) -> Vec<Caveat> {
    let describe = |pattern: &String| {
        warning(format!(
            "\"{pattern}\" matches no cache of the cluster; see `attic-node cache list`"
        ))
    };
    patterns.iter().map(describe).collect()
}

/// For a cluster whose bucket no member can use.
pub fn missing_keeper() -> [Caveat; 2] {
    [
        warning(
            "the cluster has paths in a bucket, but no keeper with that bucket is there, so nothing is read from it \
             or written to it",
        ),
        hint(
            "unless that keeper comes back, add its `[s3]` section to this node's configuration, and restart the node",
        ),
    ]
}

pub(crate) fn warning(text: impl Into<String>) -> Caveat {
    Caveat {
        kind: CaveatKind::Warning,
        text: text.into(),
    }
}

fn hint(text: impl Into<String>) -> Caveat {
    Caveat {
        kind: CaveatKind::Hint,
        text: text.into(),
    }
}

fn lost_paths(lost: &LostPaths) -> Vec<Caveat> {
    let mut caveats = Vec::new();
    if lost.unchecked > 0 {
        caveats.push(hint(format!(
            "the node is still looking for copies of some paths ({}): `attic-node status` will tell",
            lost.unchecked
        )));
    }
    let Some(first) = lost.paths.first() else {
        return caveats;
    };
    let heading = format!("no copy is left of these paths ({}):", lost.count);
    caveats.push(warning(heading));
    for LostPath { cache, path } in &lost.paths {
        caveats.push(Caveat {
            kind: CaveatKind::Item,
            text: format!("{path} in \"{cache}\""),
        });
    }
    caveats.push(hint(format!(
        "push each again from a machine that has or builds it, or remove it: `attic-node rm {} PATH...`",
        first.cache
    )));
    caveats
}

fn former_admin() -> [Caveat; 2] {
    [
        warning(
            "it was an administrator, and may still have the cluster key, against which a revocation does nothing",
        ),
        hint(
            "if you distrust whoever has its disk, only a new cluster helps: `attic-node cluster refound`",
        ),
    ]
}

fn orphaned_cache(cache: &CacheName, is_public: bool) -> [Caveat; 2] {
    let option = if is_public { " --public" } else { "" };
    [
        warning(format!(
            "it made the cache \"{cache}\", and can still sign for it; no other member can rotate that key"
        )),
        hint(format!(
            "replace the cache by one of the same name, and push again: `attic-node cache destroy {cache}`, then \
             `attic-node cache create {cache}{option}`"
        )),
    ]
}

fn exposed_key(node: NodeId, cache: &str) -> [Caveat; 2] {
    [
        hint(format!(
            "it may know the signing key of \"{cache}\": {}; its builds stay",
            rotation(cache)
        )),
        hint(format!(
            "only if you distrust its builds, as after a theft, remove them first: \
             `attic-node quarantine {cache} --by-member {node}`"
        )),
    ]
}

/// The old keys must be retired too, or a node that knows one could go on signing with it.
fn rotation(cache: &str) -> String {
    format!(
        "run `attic-node key rotate {cache}`, and `attic-node key retire {cache} KEY` for each old key"
    )
}
