//! Prints the state of the node's disk and of the cluster's S3 bucket.

use attic_node_core::api::StoreUsage;
use attic_node_core::api::bucket::{BucketGcReply, BucketView, PackTotals};

use crate::exit::Result;
use crate::format::{bytes, count, date, suffix};
use crate::ui::Ui;

pub(crate) fn print_store(ui: &Ui, store: &StoreUsage) -> Result<()> {
    let packs = count(store.packs, "pack");
    ui.field("On disk, deduplicated", disk_line(store))?;
    ui.field("Chunks", format!("{} in {packs}", store.chunks))?;
    if store.full {
        ui.data(
            "No room: pushes are refused, and paths from members are served without being stored",
        )?;
    }
    ui.count_if_any("Damaged and not served", store.damaged_nars, "NAR")
}

/// Returns the disk usage of the node's store, with its size cap and the free space of the disk.
pub(crate) fn disk_line(store: &StoreUsage) -> String {
    let used = bytes(store.disk_bytes);
    let [cap, free] = [store.size_cap, store.free_bytes].map(|len| len.map(bytes));
    let limit = cap.map_or("no limit".into(), |cap| format!("of {cap}"));
    let free = suffix(free.map(|free| format!(", {free} free")));
    format!("{used} ({limit}{free})")
}

/// Prints the result of a garbage collection in the bucket. Unneeded packs stay for the period `s3.grace` first.
pub(crate) fn print_collected(ui: &Ui, reply: &BucketGcReply) -> Result<()> {
    let packs =
        |packs: PackTotals| format!("{}, {}", count(packs.count, "pack"), bytes(packs.bytes));
    ui.field("In the bucket", packs(reply.packs))?;
    ui.field("Unreferenced", packs(reply.going))?;
    if reply.in_grace.count > 0 {
        let waiting = packs(reply.in_grace);
        let when = reply
            .grace_ends_at
            .map(|at| format!("; the first collection after {} deletes them", date(at)));
        ui.field("Of these, within s3.grace", waiting + &suffix(when))?;
    }
    for (number, state) in [
        (reply.unknown, "whose use is unknown"),
        (
            reply.young,
            "not yet referenced, and garbage if that lasts two days",
        ),
        (
            reply.saved,
            "about to be deleted, and kept because a new path uses them",
        ),
        (reply.sparse, "small or only partly used"),
    ] {
        if number > 0 {
            ui.data(format_args!("{} {state}", count(number, "pack")))?;
        }
    }
    let rewritten = "Rewritten to free some of these packs";
    ui.count_if_any(rewritten, reply.rewritten, "path")?;
    let healed = "Written again, because packs of them are gone";
    ui.count_if_any(healed, reply.healed, "path")?;
    if !reply.dry_run {
        ui.field("Deleted", packs(reply.deleted))?;
    }
    if reply.keeps_versions {
        ui.data(
            ui.advice("The bucket keeps old versions, which take space: see `attic-node s3 check`"),
        )?;
    }
    Ok(())
}

/// Returns the bucket's status: whether this node writes it, the paths that wait for their upload, and any problem.
pub(crate) fn bucket_line(bucket: &BucketView) -> String {
    let role = if bucket.writes { "writes" } else { "reads" };
    let waiting = count(bucket.waiting, "path");
    let state = match (bucket.reachable, &bucket.trouble, &bucket.last_error) {
        (true, None, Some(why)) if bucket.failing_since.is_some() => format!("failing: {why}"),
        (true, None, _) => "reachable".to_owned(),
        (_, Some(why), _) => format!("error: {why}"),
        (false, None, Some(why)) => format!("not reachable: {why}"),
        (false, None, None) => "not reachable".to_owned(),
    };
    let damaged = match bucket.damaged {
        0 => String::new(),
        damaged => format!(", {} found", count(damaged, "damaged pack")),
    };
    let garbage = bucket.uncollected.as_ref();
    let garbage = suffix(garbage.map(|why| format!("; garbage is not collected: {why}")));
    let name = &bucket.name;
    format!("{name} ({role}, {waiting} waiting, {state}{damaged}){garbage}")
}
