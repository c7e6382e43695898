//! Removes or quarantines paths, and reports what was removed and what had to stay.

use std::collections::BTreeSet;

use attic_node_core::api::advice::NEEDED_PATHS;
use attic_node_core::api::pushers::MemberPushes;
use attic_node_core::api::{NodeId, REMOVE_MAX, RemoveReply, RemoveRequest};
use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePathHash;

use crate::args::{RemovalOptions, StorePathArg};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::input::cache_paths::check_all_found;
use crate::show::caveats::show_caveats;
use crate::ui::Ui;

/// One removal from a cache, with the options of the command.
pub(crate) struct PathRemoval<'a> {
    pub(crate) cache: &'a CacheName,
    pub(crate) paths: &'a [StorePathArg],
    pub(crate) closure: bool,
    pub(crate) quarantine: bool,
    pub(crate) options: RemovalOptions,
}

impl PathRemoval<'_> {
    /// Asks before a removal after which Nix could not fetch other paths of the cache.
    pub(crate) async fn confirm_if_needed(&self, context: &Context) -> Result<()> {
        let ui = &context.ui;
        let named = self.paths.iter().map(|path| path.hash).collect();
        let preview = self.send(&context.client()?, &named, &[], true).await?;
        if preview.needed_by.is_empty() {
            return Ok(());
        }
        ui.note(NEEDED_PATHS);
        ui.notes(preview.needed_by.iter().map(|path| format!("  {path}")));
        if ui.ask("Remove it all the same?") {
            return Ok(());
        }
        let message = "nothing was removed; --force skips the question";
        Err(CliError::Incomplete(message.to_owned()))
    }

    /// Removes `self.paths`, and `more` that were found by their pusher and need not exist.
    /// A reply is `unheard` if no other member has the removal.
    pub(crate) async fn run(&self, context: &Context, more: &[StorePathHash]) -> Result<()> {
        let ui = &context.ui;
        let mut named: BTreeSet<_> = self.paths.iter().map(|path| path.hash).collect();
        let client = context.client()?;
        let reply = self
            .send(&client, &named, more, self.options.dry_run)
            .await?;
        named.extend(more);
        ui.report(self.options.json, &reply, |ui, reply| {
            ui.lines(&reply.removed)
        })?;
        let paths = count(reply.removed.len() as u64, "path");
        let verb = if self.options.dry_run {
            " would be"
        } else {
            ""
        };
        let scope = if reply.shared && !reply.removed.is_empty() && !reply.unheard {
            ", for all members of the cluster"
        } else {
            ""
        };
        ui.note(format_args!("{paths}{verb} removed{scope}"));
        show_caveats(ui, &reply.caveats());
        // Only a named path that a pin has kept makes the command fail. Paths of its closure just get the warning.
        let pinned = reply.pinned.iter().map(|pinned| pinned.path.hash());
        let kept = pinned.filter(|hash| named.contains(*hash)).count() as u64;
        let is_absent = |hash: &StorePathHash| reply.absent.contains(hash);
        if self.quarantine {
            for path in self.paths.iter().filter(|path| is_absent(&path.hash)) {
                ui.note(format_args!(
                    "{} is not in the cache, and{} quarantined all the same: automatic pushes hold it back",
                    path.text,
                    if self.options.dry_run { verb } else { " is" }
                ));
            }
        } else {
            check_all_found(self.cache, self.paths, |hash| !is_absent(hash))?;
        }
        if self.quarantine && !named.is_empty() {
            ui.note(NO_INPUTS_KNOWN);
        }
        if kept > 0 {
            let kept = count(kept, "path");
            return Err(CliError::Incomplete(format!(
                "{kept} kept by a pin; see `pin rm` and --force"
            )));
        }
        Ok(())
    }

    /// Sends the removal in batches that the node accepts, and merges the replies.
    async fn send(
        &self,
        client: &Client,
        named: &BTreeSet<StorePathHash>,
        of_pusher: &[StorePathHash],
        dry_run: bool,
    ) -> Result<RemoveReply> {
        let mut merged = RemoveReply::default();
        let mut all = named.clone();
        let mut of_pusher = of_pusher.to_vec();
        of_pusher.retain(|hash| all.insert(*hash));
        let named: Vec<_> = named.iter().copied().collect();
        let batches = named.chunks(REMOVE_MAX).map(|paths| (paths, false));
        for (paths, by_pusher) in
            batches.chain(of_pusher.chunks(REMOVE_MAX).map(|paths| (paths, true)))
        {
            let request = RemoveRequest {
                paths: paths.to_vec(),
                closure: self.closure,
                dry_run,
                force: self.options.force,
                quarantine: self.quarantine,
                by_pusher,
            };
            let reply = client.remove(self.cache, &request).await?;
            merged.removed.extend(reply.removed);
            merged.absent.extend(reply.absent);
            merged.pinned.extend(reply.pinned);
            merged.absent_quarantined = reply.absent_quarantined;
            merged.shared = reply.shared;
            merged.unheard |= reply.unheard;
            merged.needed_by.extend(reply.needed_by);
        }
        merged.needed_by.retain(|path| !all.contains(path.hash()));
        merged.needed_by.sort();
        merged.needed_by.dedup();
        Ok(merged)
    }
}

/// Quarantines the pushes of members, and lists the paths of doubtful origin. Returns how many it has removed, and
/// how many are doubtful.
///
/// **Errors**: also if the members may have pushed more, or a pin has kept a path.
pub(crate) async fn quarantine_members(
    context: &Context,
    cache: &CacheName,
    nodes: &[NodeId],
) -> Result<(usize, usize)> {
    let client = context.client()?;
    let (mut removed, mut doubtful) = (0, 0);
    for &node in nodes {
        let pushes = client.pushes_of(cache, node, 0).await?;
        let removal = PathRemoval {
            cache,
            paths: &[],
            closure: false,
            quarantine: true,
            options: RemovalOptions::default(),
        };
        let hashes: Vec<_> = pushes.pushed.iter().map(|path| *path.hash()).collect();
        if !hashes.is_empty() {
            removal.run(context, &hashes).await.inspect_err(|_| {
                let command = context.ui.command(format_args!(
                    "quarantine {cache} --by-member {node} --force"
                ));
                context
                    .ui
                    .hint(format_args!("to remove pinned paths too: {command}"));
            })?;
        }
        list_doubtful(&context.ui, cache, &pushes);
        if pushes.has_unread_journal {
            return Err(CliError::Incomplete(format!(
                "{UNREAD_JOURNAL}: {READ_JOURNAL}"
            )));
        }
        if pushes.may_be_incomplete {
            return Err(CliError::Incomplete(NOBODY_REACHED.to_owned()));
        }
        removed += hashes.len();
        doubtful += pushes.also_pushed_by_others.len()
            + pushes.attributed_to_others.len()
            + pushes.unknown_origin.len();
    }
    Ok((removed, doubtful))
}

/// Lists the paths of doubtful origin. A stolen member can forge its records, so the administrator must decide.
pub(crate) fn list_doubtful(ui: &Ui, cache: &CacheName, pushes: &MemberPushes) {
    let lists = [
        (
            &pushes.also_pushed_by_others,
            "another member has pushed the same contents",
        ),
        (
            &pushes.attributed_to_others,
            "only this member's word says that another has pushed them",
        ),
        (&pushes.unknown_origin, "it is unknown who has pushed them"),
    ];
    for (paths, reason) in lists.iter().filter(|(paths, _)| !paths.is_empty()) {
        let number = count(paths.len() as u64, "path");
        ui.warn(format_args!("{number} left in the cache, as {reason}:"));
        ui.notes(paths.iter().map(|path| format!("  {path}")));
    }
    if lists.iter().any(|(paths, _)| !paths.is_empty()) {
        let command = ui.command(format_args!("quarantine {cache} PATH..."));
        ui.hint(format_args!(
            "remove those that you do not trust with: {command}"
        ));
    }
}

pub(crate) const UNREAD_JOURNAL: &str =
    "that member's journal in the bucket has not been read yet, and may have more of its pushes";
pub(crate) const READ_JOURNAL: &str =
    "run this again once this node has `[s3]` and reaches the bucket";
pub(crate) const NOBODY_REACHED: &str = "no other member was reached, and they may know of more of its pushes: run this again when one is back";
const NO_INPUTS_KNOWN: &str = "A cache cannot know which of its paths were built from these without keeping a \
    reference, as by static linking. Those stay: `nix-store --query --referrers-closure` of the derivation lists candidates on a \
    machine that has built them.";
