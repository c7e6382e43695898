//! `rm`, `quarantine`

use std::collections::BTreeSet;

use attic_node_core::api::{
    PushedByReply, PushedByRequest, REMOVE_MAX, RemoveReply, RemoveRequest,
};
use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePathHash;

use crate::args::{PathName, QuarantineArgs, RmArgs};
use crate::client::Client;
use crate::commands::ls::all_found;
use crate::context::Context;
use crate::exit::CliError;
use crate::words::count;

/// Removes paths from a cache.
pub(super) async fn run(context: &Context, args: &RmArgs) -> Result<(), CliError> {
    let removal = Removal {
        cache: &args.cache,
        paths: &args.paths,
        options: RemoveRequest {
            paths: Vec::new(),
            closure: args.closure,
            dry_run: args.dry_run,
            force: args.force,
            quarantine: false,
        },
        json: args.json,
    };
    removal.run(context, BTreeSet::new()).await
}

/// Removes bad or suspect paths.
pub(super) async fn quarantine(context: &Context, args: &QuarantineArgs) -> Result<(), CliError> {
    let mut pushed = PushedByReply::default();
    if let Some(by) = &args.by {
        let subject = by.clone();
        let asked = PushedByRequest { subject };
        pushed = context.client()?.pushed_by(&args.cache, &asked).await?;
    }
    let removal = Removal {
        cache: &args.cache,
        paths: &args.paths,
        options: RemoveRequest {
            paths: Vec::new(),
            closure: false,
            dry_run: args.dry_run,
            force: args.force,
            quarantine: true,
        },
        json: args.json,
    };
    let removed = removal
        .run(context, pushed.paths.into_iter().collect())
        .await;
    for node in &pushed.silent {
        context.ui.note(format_args!("did not tell: {node}"));
    }
    for node in &pushed.cut {
        let what = "has records of recent pushes only";
        context.ui.note(format_args!("{what}: {node}"));
    }
    removed?;
    let (nodes, advice) = match (pushed.silent.len(), pushed.cut.len()) {
        (0, 0) => return Ok(()),
        (0, cut) => (cut, "name older paths yourself"),
        (silent, _) => (silent, "run this again when they are back"),
    };
    Err(CliError::Incomplete(format!(
        "{} may have more matching paths: {advice}",
        count(nodes as u64, "node")
    )))
}

/// Paths to be removed from a cache, and how.
struct Removal<'a> {
    cache: &'a CacheName,
    paths: &'a [PathName],
    /// Template for each batch's request.
    options: RemoveRequest,
    json: bool,
}

impl Removal<'_> {
    /// Removes `self.paths` and `more`. Paths in `more` need not exist.
    async fn run(&self, context: &Context, more: BTreeSet<StorePathHash>) -> Result<(), CliError> {
        let mut named: BTreeSet<_> = self.paths.iter().map(|path| path.hash).collect();
        named.extend(more);
        let reply = self.send(&context.client()?, &named).await?;
        if self.json {
            context.ui.json(&reply)?;
        } else {
            reply
                .removed
                .iter()
                .try_for_each(|path| context.ui.data(path))?;
        }
        let done = if self.options.dry_run {
            "would be removed"
        } else {
            "removed"
        };
        context.ui.note(format_args!(
            "{} {done}",
            count(reply.removed.len() as u64, "path")
        ));
        let mut kept = 0;
        for pinned in &reply.pinned {
            context.ui.warn(format_args!(
                "kept {}: pin {} needs it",
                pinned.path, pinned.pin
            ));
            kept += u64::from(named.contains(pinned.path.hash()));
        }
        all_found(self.cache, self.paths, |hash| !reply.absent.contains(hash))?;
        if kept > 0 {
            let kept = count(kept, "path");
            return Err(CliError::Incomplete(format!(
                "{kept} kept by a pin; see `pin rm` and --force"
            )));
        }
        Ok(())
    }

    async fn send(
        &self,
        client: &Client,
        named: &BTreeSet<StorePathHash>,
    ) -> Result<RemoveReply, CliError> {
        let mut whole = RemoveReply::default();
        let named: Vec<_> = named.iter().copied().collect();
        for paths in named.chunks(REMOVE_MAX) {
            let request = RemoveRequest {
                paths: paths.to_vec(),
                ..self.options.clone()
            };
            let reply = client.remove(self.cache, &request).await?;
            whole.removed.extend(reply.removed);
            whole.absent.extend(reply.absent);
            whole.pinned.extend(reply.pinned);
        }
        Ok(whole)
    }
}
