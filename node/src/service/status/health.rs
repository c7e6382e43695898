//! Turns a node's status into the problems that `status` lists. This module does no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::CacheName;
use attic_store::clock_offset::ClockOffset;

use crate::api::advice::allow_writing;
use crate::api::bucket::BucketView;
use crate::api::cluster::{CopyShortageCause, LostPaths, RenamedCache};
use crate::api::inspect::Severity::{Error, Notice, Warning};
use crate::api::inspect::{Problem, ProblemKind};
use crate::api::name_pattern::RegexLikePattern;
use crate::api::sharing::{ShareState, StoreOfferStatus};
use crate::api::{
    ClusterStatus, GcStatus, NodeStatus, PeerState, PeerView, StoreUsage, UpstreamStatus,
};
use crate::config::ConfigError;
use crate::fetch::resolve::hold::HeldRequest;
use crate::service::cluster::join_state::JoinState;

/// Runs the checks that need only these inputs. `overview.rs` calls the other functions of this file itself.
pub(crate) fn find_problems(
    status: &NodeStatus,
    peers: &[PeerView],
    gc: &GcStatus,
    now: u64,
) -> Vec<Problem> {
    let cluster = status.cluster.as_ref();
    // A node that its cluster shuts out reaches nobody, so absent members are then not reported as well.
    let shut_out = cluster.and_then(|cluster| check_membership(cluster, now));
    let results = [
        check_disk(&status.store),
        check_damage(&status.store),
        check_bucket(status),
        status.bucket.as_ref().and_then(check_waiting_paths),
        check_absent_members(peers).filter(|_| shut_out.is_none()),
        shut_out,
        check_outdated_members(peers),
        cluster.and_then(check_lapsing),
        cluster.and_then(|cluster| check_single_admin(cluster, peers)),
        cluster.and_then(check_announcing),
        cluster.and_then(check_copies),
        cluster.and_then(check_keeper),
        cluster.and_then(check_lost_paths),
        cluster.and_then(check_unchecked_paths),
        cluster.and_then(check_keeping_all),
        cluster.and_then(check_unrecorded),
        cluster.and_then(check_handover),
        check_nix_store(&status.nix_store.offer),
        check_collection(gc, status.bucket.as_ref()),
    ];
    let mut problems: Vec<_> = results.into_iter().flatten().collect();
    problems.extend(status.upstreams.iter().filter_map(check_upstream));
    problems.extend(status.upstreams.iter().filter_map(check_private_upstream));
    problems
}

/// Reports a full or nearly full store. `is_capped` means that `store.size-cap` is reached before the disk is full.
fn check_disk(store: &StoreUsage) -> Option<Problem> {
    let free = store.free_bytes.unwrap_or(u64::MAX);
    let detail = format!("{} MiB are free", free >> 20);
    let hint = "Downloads go on. Free some space on the node's disk, or limit the cache with `store.size-cap`.";
    let below_cap = |cap: u64| cap.saturating_sub(store.disk_bytes);
    let is_capped = store.size_cap.is_some_and(|cap| below_cap(cap) < free);
    Some(if store.full {
        if is_capped {
            Error.of(
                "The cache is at its size cap, and pushes are refused",
                "",
                "Raise `store.size-cap`, or remove pins.",
            )
        } else {
            Error.of("The disk is full, and pushes are refused", detail, hint)
        }
    } else if !is_capped && free < PUSH_FREE_MIN {
        let title = "The disk is full, and larger pushes are refused";
        Error.of(title, detail, hint)
    } else if !is_capped && free < FREE_MIN.max(store.disk_bytes / 20) {
        Warning.of("The disk is nearly full", detail, hint)
    } else {
        return None;
    })
}

fn check_damage(store: &StoreUsage) -> Option<Problem> {
    if store.lost_packs > 0 {
        let title = "Pack files have vanished while the node was off";
        let detail = format!(
            "{} files, and {} NARs are still missing",
            store.lost_packs, store.damaged_nars
        );
        return Some(if store.damaged_nars > 0 {
            let hint = "Run `attic-node verify --repair`, and push again what no member has.";
            Warning.of(title, detail, hint)
        } else {
            let hint = "To free space, lower `store.size-cap` instead of deleting files.";
            Notice.of(title, detail, hint)
        });
    }
    let detail = format!("{} NARs", store.damaged_nars);
    let title = "Some stored paths are damaged and not served";
    let hint = "Run `attic-node verify --repair`.";
    (store.damaged_nars > 0).then(|| Warning.of(title, detail, hint))
}

/// Reports that the cluster shuts this node out. A `lasting` membership outlives the expiry of its certificate.
fn check_membership(cluster: &ClusterStatus, now: u64) -> Option<Problem> {
    let rejoin = "Run `attic-node leave`, and join with a new ticket.";
    Some(match &cluster.revoked {
        _ if cluster.forked => Error.of(
            "The cluster ignores this node, because a copy of its data was started",
            "",
            rejoin,
        ),
        Some(revoked) if revoked.proven_at.is_some() => {
            Error.of("This node was removed from its cluster", "", rejoin)
        }
        Some(_) => Warning.of("A member reports that this node was revoked", "", rejoin),
        None if cluster.certificate_expires < now && !cluster.lasting => Error.of(
            "This node's membership has expired",
            "",
            "Check this machine's clock, and start an administrator of the cluster.",
        ),
        None => return None,
    })
}

pub(crate) fn check_join(state: &JoinState) -> Option<Problem> {
    let title = "This node is still joining, and lacks the cluster's caches";
    Some(match state {
        JoinState::Syncing | JoinState::Adopting => Warning.of(
            title,
            "",
            "Leave it running and connected to a member. Until then, builds wait in the queue, and other pushes stay on this node.",
        ),
        JoinState::Failing(cause) => {
            let hint = "Check the node's disk. The node keeps trying.";
            Error.of(title, cause, hint)
        }
        JoinState::Complete(_) => return None,
    })
}

pub(crate) fn shadowed_cache_problem(RenamedCache { from, to }: &RenamedCache) -> Problem {
    // Every node starts with a `main`. Other local caches were made on purpose.
    let severity = if from.as_str() == "main" {
        Warning
    } else {
        Notice
    };
    severity.of(
        "A local cache has the name of the cluster's, so pushes to it reach no member",
        format!("\"{from}\" is local, and the cluster's is \"{to}\" here"),
        "Get a new ticket, run `attic-node leave`, and then `attic-node join TICKET`. The cluster's cache gets its name, and the local one keeps its paths as NAME-local.",
    )
}

pub(crate) fn dropped_cache_problem(cache: &str) -> Problem {
    let title = "Nix no longer uses a cache that was destroyed and made again";
    let hint = "To trust its new key, run `attic-node use CACHE --system` on the node's machine. To do without it, delete `dropped-caches` in the data directory.";
    Warning.of(title, cache, hint)
}

fn check_lapsing(cluster: &ClusterStatus) -> Option<Problem> {
    let title = "Members will drop out unless an administrator renews them";
    let hint = "Start an administrator, or make one with `attic-node cluster restore FILE`.";
    (!cluster.lapsing.is_empty()).then(|| Warning.of(title, cluster.lapsing.join(", "), hint))
}

fn check_single_admin(cluster: &ClusterStatus, peers: &[PeerView]) -> Option<Problem> {
    let other_admin = peers.iter().find(|peer| peer.admin && !peer.pending);
    let (admin, hint) = match other_admin {
        Some(peer) => (
            peer.name.clone().unwrap_or_else(|| peer.node.to_string()),
            "On the administrator, run `sudo attic-node cluster backup FILE`, or `sudo attic-node admin add NODE`.",
        ),
        None => (
            "this machine".to_owned(),
            "On the administrator, run `attic-node cluster backup FILE`, or `attic-node admin add NODE`.",
        ),
    };
    let title = "The cluster has one administrator and no backup";
    (cluster.admins == 1 && !cluster.has_backup).then(|| Problem {
        for_administrator: other_admin.is_some(),
        ..Notice.of(title, admin, hint)
    })
}

fn check_announcing(cluster: &ClusterStatus) -> Option<Problem> {
    let detail = format!("about {} are left", cluster.paths_to_announce);
    let title = "Paths are still being announced to the cluster";
    (cluster.paths_to_announce > 0).then(|| Notice.of(title, detail, "Leave the node running."))
}

/// Reports too few copies, due to lack of space, a stall or a backlog.
fn check_copies(cluster: &ClusterStatus) -> Option<Problem> {
    let paths = cluster.paths_lacking_copies;
    let stalled = cluster.copies_stalled_seconds;
    let single = cluster.paths_with_one_copy;
    let detail = match single {
        0 => format!("{paths} of those stored here"),
        single => format!("{paths} of those stored here, {single} with one copy"),
    };
    let has_bucket = cluster.has_bucket;
    if cluster.copies_lack_because == Some(CopyShortageCause::NoRoom) {
        if cluster.one_copy_is_on_server {
            let title = "Paths are kept only by the member that keeps all copies";
            let hint = if has_bucket {
                "Colleagues can fetch them. They outlast the loss of its disk once the bucket has them."
            } else {
                "Colleagues can fetch them. To outlast the loss of its disk, add a bucket, or raise `store.size-cap` on another member."
            };
            return Some(Notice.of(title, detail, hint));
        }
        let severity = if single > 0 { Warning } else { Notice };
        let title = "Paths lack their copies, because no other member has room";
        let hint = match (has_bucket, single) {
            (true, 0) => {
                "They do not depend on one disk, as the bucket has them. For more copies, raise `store.size-cap` on a member."
            }
            (true, _) => {
                "Raise `store.size-cap` or free disk space on a member, add a member, or remove paths."
            }
            (false, _) => {
                "Raise `store.size-cap` or free disk space on a member, add a member or a bucket, or remove paths."
            }
        };
        return Some(severity.of(title, detail, hint));
    }
    if stalled >= COPIES_STALLED_AFTER {
        let severity = if has_bucket || cluster.connected == 0 {
            Notice
        } else {
            Warning
        };
        let hint = "Check that another member is on, or lower `mesh.replicas`.";
        return Some(severity.of("Paths lack their copies on other members", detail, hint));
    }
    // Every push is without its copies for a moment, so only a backlog is reported.
    let is_backlog = paths >= COPIES_BACKLOG_MIN || stalled >= COPIES_STALLED_AFTER / 10;
    let title = "Paths are waiting for their copies on other members";
    is_backlog.then(|| Notice.of(title, detail, "Leave the node running."))
}

/// Reports a bucket whose keeper has gone. If a keeper has only dropped its `[s3]`, the bucket was given up, and the
/// paths that only it had are reported as lost.
fn check_keeper(cluster: &ClusterStatus) -> Option<Problem> {
    let title = "The cluster has paths in a bucket, but no keeper with a bucket";
    let hint = "Unless you have given the bucket up, add its `[s3]` section on an administrator, and restart that node.";
    (cluster.lacks_keeper && cluster.former_keepers > 0).then(|| Warning.of(title, "", hint))
}

fn check_unchecked_paths(cluster: &ClusterStatus) -> Option<Problem> {
    let unchecked = cluster.without_copy.unchecked;
    let title = "Checking whether a copy of some paths is left";
    let hint = "Leave the node running. To look in the bucket, it needs `[s3]`.";
    (unchecked > 0).then(|| Notice.of(title, format!("{unchecked} paths"), hint))
}

fn check_lost_paths(cluster: &ClusterStatus) -> Option<Problem> {
    let LostPaths { count, paths, .. } = &cluster.without_copy;
    if *count == 0 {
        return None;
    }
    let named: Vec<String> = paths
        .iter()
        .take(LOST_NAMED_MAX)
        .map(|lost| format!("{} in \"{}\"", lost.path, lost.cache))
        .collect();
    let detail = match count - named.len() as u64 {
        0 => named.join(", "),
        more => format!("{} and {more} more, see `status --json`", named.join(", ")),
    };
    let title = "Paths have no copy left, and cannot be fetched";
    let hint = if cluster.lacks_keeper {
        "The bucket may still have them: add `[s3]` again. Or push them again from a machine that has or builds them."
    } else {
        "Push them again from a machine that has or builds them, or remove them with `attic-node rm CACHE PATH`."
    };
    Some(Warning.of(title, detail, hint))
}

/// Reports the paths that this member lacks, although it is configured to keep all of them (`mesh.copies = "all"`).
fn check_keeping_all(cluster: &ClusterStatus) -> Option<Problem> {
    if cluster.paths_without_room > 0 {
        let title = "This member cannot keep all paths, because it has no room";
        let detail = format!("it lacks {}", cluster.paths_without_room);
        let hint = "Raise `store.size-cap`, free disk space, or remove paths.";
        return Some(Warning.of(title, detail, hint));
    }
    let title = "This member does not keep all paths yet";
    let detail = format!("it lacks {}", cluster.paths_not_kept);
    let hint = "It fetches them while a member that has them is on.";
    (cluster.paths_not_kept > 0).then(|| Notice.of(title, detail, hint))
}

/// Reports kept paths whose record is lost, and that this node may not announce.
fn check_unrecorded(cluster: &ClusterStatus) -> Option<Problem> {
    let title = "The cluster has lost the records of paths that this member keeps";
    let detail = format!("{} paths, which get no copies", cluster.unrecorded_paths);
    let hint = format!(
        "Push them again, or let this member announce them: on an administrator, run {}.",
        allow_writing("CACHE")
    );
    (cluster.unrecorded_paths > 0).then(|| Warning.of(title, detail, hint))
}

/// Reports that this member is nearly full and cannot hand its copies over.
fn check_handover(cluster: &ClusterStatus) -> Option<Problem> {
    let title = "This member cannot make room, because the members that have room may only read";
    let hint = format!(
        "Raise `store.size-cap` here, or let one of them write: on an administrator, run {}.",
        allow_writing("CACHE")
    );
    cluster
        .handover_lacks_writer
        .then(|| Warning.of(title, "", hint))
}

/// Reports unreachable members, except CI jobs (`temporary`), outdated members, and those that a large cluster dials
/// only when needed.
fn check_absent_members(peers: &[PeerView]) -> Option<Problem> {
    let peers: Vec<&PeerView> = peers
        .iter()
        .filter(|peer| !peer.not_dialed && !peer.needs_upgrade)
        .collect();
    let absent = peers
        .iter()
        .filter(|peer| !peer.temporary)
        .filter_map(|peer| {
            let name = peer.name.clone().unwrap_or_else(|| peer.node.to_string());
            match &peer.state {
                PeerState::Away { reason: None } => Some(match peer.route_text() {
                    Some(route) => format!("{name} ({route})"),
                    None => name,
                }),
                PeerState::Away {
                    reason: Some(reason),
                }
                | PeerState::Banned { reason, .. } => Some(format!("{name} ({reason})")),
                PeerState::Connected | PeerState::Left { .. } => None,
            }
        });
    let absent: Vec<String> = absent.collect();
    let (severity, title) = match absent.len() {
        0 => return None,
        _ if peers.iter().all(|peer| peer.state != PeerState::Connected) => {
            // Being offline is no fault, but a refusal or a ban is.
            let is_refused = peers.iter().any(|peer| {
                matches!(
                    peer.state,
                    PeerState::Away { reason: Some(_) } | PeerState::Banned { .. }
                )
            });
            let severity = if is_refused { Warning } else { Notice };
            (severity, "No other member can be reached".to_owned())
        }
        1 => (Notice, "One member is away".to_owned()),
        several => (Notice, format!("{several} members are away")),
    };
    let was_reached = |peer: &&PeerView| peer.temporary || peer.last_seen.is_some();
    if severity == Notice && peers.iter().all(was_reached) {
        let hint = "That is fine while a machine is off or travelling, including this one. Otherwise see docs/troubleshooting.md.";
        return Some(severity.of(title, absent.join(", "), hint));
    }
    let hint = "If such a machine is on, check that its node runs and that firewalls pass its `mesh.listen`, by default TCP port 7746. If it comes and goes, a tunnel may drop large packets.";
    Some(severity.of(title, absent.join(", "), hint))
}

fn check_outdated_members(peers: &[PeerView]) -> Option<Problem> {
    let names: Vec<String> = peers
        .iter()
        .filter(|peer| peer.needs_upgrade)
        .map(|peer| peer.name.clone().unwrap_or_else(|| peer.node.to_string()))
        .collect();
    let title = "Members that run a version before 0.9.0 are refused";
    let hint = "With team caches, so are those before 0.11.0. Upgrade them to this node's version. Revoke those that are gone: on an administrator, run `sudo attic-node revoke NODE`.";
    (!names.is_empty()).then(|| Error.of(title, names.join(", "), hint))
}

/// Reports the bucket's most basic fault. `is_other` suggests a wrong bucket: it never showed the cluster's objects.
fn check_bucket(status: &NodeStatus) -> Option<Problem> {
    let bucket = status.bucket.as_ref()?;
    let cause = bucket.trouble.as_ref().or(bucket.last_error.as_ref());
    let cause = cause.cloned().unwrap_or_default();
    let check = "Run `attic-node s3 check`. New paths wait on the nodes meanwhile.";
    if status.cluster.is_none() {
        let title = "The bucket is not used, because this node is in no cluster";
        let hint = "Join one, or run `attic-node cluster init`. To rebuild a lost cluster from the bucket, run `attic-node cluster restore --from-s3 FILE` instead.";
        Some(Warning.of(title, cause, hint))
    } else if !bucket.reachable {
        Some(Warning.of("The bucket cannot be reached", cause, check))
    } else if bucket.is_other {
        let hint = "Correct `[s3]`, and restart the node. To move to this bucket instead, run `sudo attic-node s3 adopt` on an administrator.";
        let title = "The bucket in `[s3]` does not have the cluster's objects";
        Some(Warning.of(title, cause, hint))
    } else if bucket.missing > 0 {
        let examples = bucket.missing_paths.join(", ");
        let detail = format!("{} missing, such as {examples}", bucket.missing);
        let hint = "Check that all members have the same `[s3]`. Keepers write the paths again from the members' copies. \
            Push again what no member has, or remove it with `attic-node rm`.";
        Some(Warning.of("The bucket has lost paths that were durable", detail, hint))
    } else if bucket.trouble.is_some() || bucket.failing_since.is_some() {
        Some(Warning.of("Requests to the bucket fail", cause, check))
    } else if bucket.lacks_objects {
        let title = "Checking whether the bucket has lost paths";
        Some(Notice.of(title, "", "Leave the node running."))
    } else {
        let hint = "Run `sudo attic-node s3 gc` on a keeper.";
        (bucket.damaged > 0).then(|| Warning.of("Packs in the bucket are damaged", "", hint))
    }
}

fn check_waiting_paths(bucket: &BucketView) -> Option<Problem> {
    let title = "Paths pushed here wait until this node meets a member";
    let detail = format!(
        "{} waiting; only keepers write the bucket",
        bucket.waiting_for_member
    );
    let hint = "To push from anywhere, run `sudo attic-node member set NODE --role keeper` on an administrator, while this node is connected to it.";
    (bucket.waiting_for_member > 0).then(|| Notice.of(title, detail, hint))
}

fn check_upstream(upstream: &UpstreamStatus) -> Option<Problem> {
    let cause = upstream.failing_since.and(upstream.last_error.as_ref())?;
    let hint = if upstream.refuses_node {
        "Check its URL, and the credentials in its `netrc-file`, `token-file` or key files."
    } else {
        "Check the node's network and its log. The node keeps trying."
    };
    let detail = format!("{}: {cause}", upstream.url);
    Some(Warning.of("An upstream cache fails", detail, hint))
}

fn check_private_upstream(upstream: &UpstreamStatus) -> Option<Problem> {
    let title = "A private upstream is not used for a public cache";
    let detail = format!("{} for {}", upstream.url, upstream.refused_caches.first()?);
    let hint =
        "Name a private cache, or set `allow-public = true` to let everybody read its paths.";
    Some(Warning.of(title, detail, hint))
}

/// Says whom Nix waits for. The detail names only public paths, so that every user of this machine may see it.
pub(crate) fn check_held_requests(requests: &[Arc<HeldRequest>]) -> Option<Problem> {
    let seconds = requests
        .iter()
        .map(|request| request.seconds_left())
        .max()?;
    let sources: BTreeSet<&str> = requests
        .iter()
        .flat_map(|request| &request.sources)
        .map(String::as_str)
        .collect();
    let sources: Vec<&str> = sources.into_iter().collect();
    let mut detail = sources.join(", ");
    if let Some(path) = requests
        .iter()
        .find_map(|request| request.public_path.as_ref())
    {
        detail = format!("{detail} (asked for {path})");
    }
    let title =
        format!("Nix is waiting for a source that sends nothing, for at most {seconds} s more");
    let hint = "If it stays silent, Nix turns to its other caches, or builds the path.";
    let problem = Notice.of(title, detail, hint);
    Some(problem.with_kind(ProblemKind::HeldRequest))
}

pub(crate) fn failing_worker(name: &str, cause: String) -> Problem {
    let hint = "See the node's log. The node keeps trying; report a panic as a bug.";
    Warning.of(format!("Background work fails: {name}"), cause, hint)
}

pub(crate) fn refused_reads_problem(cache: &CacheName, reads: u64) -> Problem {
    let title = format!(
        "Reads over https or through a proxy were refused for lack of a token: {reads} since the node's start"
    );
    let hint = format!(
        "Give those clients a token. Or, to let anybody read, add this to the configuration and restart the node:\n\
         [[cache]]\nname = \"{cache}\"\npublic = true"
    );
    Notice.of(title, "", hint)
}

pub(crate) fn unapplied_problem(cause: &String) -> Problem {
    let hint = "Correct `mesh.ticket-file` or the `[[cache]]` table. The node keeps trying.";
    Warning.of("The configuration is not applied in full", cause, hint)
}

/// Reports why this machine's Nix store, or the local builds in it, cannot be shared with the members as configured.
fn check_nix_store(offer: &StoreOfferStatus) -> Option<Problem> {
    let admit =
        "Add the node's user to `allowed-users` in nix.conf, and on Debian to the group nix-users.";
    let damaged = offer
        .damaged
        .iter()
        .map(|path| format!("/nix/store/{path}"))
        .collect::<Vec<_>>()
        .join(" ");
    Some(match &offer.unreadable {
        _ if !damaged.is_empty() => Warning.of(
            "This machine's Nix store has damaged paths",
            damaged,
            "Run `sudo nix-store --repair-path PATH` for each.",
        ),
        cause if offer.shut_out => Warning.of(
            "The Nix daemon does not let the node in",
            cause.clone().unwrap_or_default(),
            admit,
        ),
        Some(cause) => Warning.of(
            "The Nix store cannot be shared",
            cause,
            "Install Nix, correct `nix-store.root`, or run `attic-node share off`.",
        ),
        None if offer.builds == Some(true) && offer.state == ShareState::On => Warning.of(
            "Local builds are not shared",
            offer.cannot_sign.clone()?,
            "Let this node write their cache, or run `attic-node share on --builds=false`.",
        ),
        None => return None,
    })
}

fn check_collection(gc: &GcStatus, bucket: Option<&BucketView>) -> Option<Problem> {
    let cause = gc.failed.as_ref().map(|failed| &failed.why);
    let cause = cause.or_else(|| bucket?.uncollected.as_ref())?;
    let title = "The last garbage collection did not finish";
    Some(Warning.of(title, cause, "See `attic-node gc status`."))
}

/// Warns from two minutes on. `ahead` is the number of seconds by which this node's clock is ahead of the members'.
pub(crate) fn check_clock(ahead: i64) -> Option<Problem> {
    let title = format!("The node's clock is {} the members'", ClockOffset(ahead));
    let hint = "Turn on time synchronisation (NTP) on the machine that is wrong.";
    (ahead.unsigned_abs() >= 120).then(|| Warning.of(title, "", hint))
}

pub(crate) fn exclude_problem(fault: &ConfigError) -> Problem {
    let title =
        "Nothing of the Nix store is offered, because an excluded name is not a valid pattern";
    let hint = "Correct `nix-store.exclude`, and restart the node.";
    Warning.of(title, fault.to_string(), hint)
}

pub(crate) fn regex_like_problem(key: &str, pattern: &RegexLikePattern) -> Problem {
    let title = format!("A pattern in `{key}` may not do what was meant");
    let hint = "Correct it, and restart the node.";
    Warning.of(title, pattern.to_string(), hint)
}

/// A disk is nearly full below this many free bytes, or below a twentieth of the store's size.
const FREE_MIN: u64 = 1 << 30;
const LOST_NAMED_MAX: usize = 5;
/// Copying has stalled if the number of paths with too few copies has not fallen for this many seconds.
const COPIES_STALLED_AFTER: u64 = 10 * 60;
const COPIES_BACKLOG_MIN: u64 = 1000;
/// The free bytes that about one request of a push needs.
const PUSH_FREE_MIN: u64 = 32 << 20;
