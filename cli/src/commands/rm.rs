//! `rm` and `quarantine`: remove paths from a cache. `quarantine` also keeps automatic pushes from restoring them. It
//! can select paths by who pushed them: a token's subject, or a member of the cluster.

use attic_node_core::api::pushers::MemberPushes;
use attic_node_core::api::{NodeId, PathsByPusherReply};
use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePath;

use crate::args::{QuarantineArgs, RmArgs};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::input::members::{find_known, name_of};
use crate::shell::quote;
use crate::show::cluster::name_or_id;
use crate::steps::removal::{
    NOBODY_REACHED, PathRemoval, READ_JOURNAL, UNREAD_JOURNAL, list_doubtful,
};
use crate::ui::unix_now;

pub(super) async fn run(context: &Context, args: &RmArgs) -> Result<()> {
    let removal = PathRemoval {
        cache: &args.cache,
        paths: &args.paths,
        closure: args.closure,
        quarantine: false,
        options: args.options,
    };
    if context.ui.is_interactive() && !args.options.dry_run && !args.options.force {
        removal.confirm_if_needed(context).await?;
    }
    removal.run(context, &[]).await
}

/// Removes the named paths and those of `--by` and `--by-member`. Fails afterwards if the list may be incomplete,
/// because members were `silent` (did not respond) or have `cut` their history of pushes.
pub(super) async fn quarantine(context: &Context, args: &QuarantineArgs) -> Result<()> {
    let mut pushed = match &args.by {
        Some(subject) => pushed_by(context, &args.cache, subject).await?,
        None => PathsByPusherReply::default(),
    };
    if args.by.is_some() && pushed.paths.is_empty() {
        context.ui.warn(
            "no push by that subject is on record: --by takes the subject of a token, not a node",
        );
    }
    if let Some(subject) = &args.by {
        hint_at_member(context, &args.cache, subject).await?;
    }
    let of_member = pushed_by_member(context, args).await?;
    let hashes = of_member.pushed.iter().map(StorePath::hash);
    pushed.paths.extend(hashes);
    let removal = PathRemoval {
        cache: &args.cache,
        paths: &args.paths,
        closure: false,
        quarantine: true,
        options: args.options,
    };
    let removed = removal.run(context, &pushed.paths).await;
    list_doubtful(&context.ui, &args.cache, &of_member);
    if of_member.has_unread_journal {
        context.ui.warn(UNREAD_JOURNAL);
        context.ui.hint(READ_JOURNAL);
    }
    print_members(context, "did not answer", &pushed.silent).await?;
    print_members(context, "has records of recent pushes only", &pushed.cut).await?;
    removed?;
    if of_member.may_be_incomplete {
        return Err(CliError::Incomplete(NOBODY_REACHED.to_owned()));
    }
    let (nodes, advice) = match (pushed.silent.len(), pushed.cut.len()) {
        (0, 0) => return Ok(()),
        (0, cut) => (cut, "name older paths yourself"),
        (silent, _) => (silent, "run this again when they are back"),
    };
    Err(CliError::Incomplete(format!(
        "{} may have more matching paths: {advice}",
        count(nodes as u64, "member")
    )))
}

async fn pushed_by_member(context: &Context, args: &QuarantineArgs) -> Result<MemberPushes> {
    let Some(member) = &args.by_member else {
        return Ok(MemberPushes::default());
    };
    let client = context.client()?;
    let node = find_known(&client.known_nodes(&args.cache).await?, member)?;
    let now = unix_now();
    let since = args.since.map_or(0, |since| since.unix_seconds(now));
    if since > now {
        let message = "--since is in the future; it is read as UTC";
        return Err(CliError::Usage(message.to_owned()));
    }
    Ok(client.pushes_of(&args.cache, node, since).await?)
}

/// Suggests `--by-member` if the subject given to `--by` is also the name of a member.
async fn hint_at_member(context: &Context, cache: &CacheName, name: &str) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    // A local cache has no members, and not every token may see their names.
    let known = client.known_nodes(cache).await.unwrap_or_default();
    if known.iter().any(|node| node.name.as_deref() == Some(name)) {
        let name = quote(name);
        let command = ui.command(format_args!("quarantine {cache} --by-member {name}"));
        ui.hint(format_args!(
            "a member has that name; to remove its pushes: {command}"
        ));
    }
    Ok(())
}

async fn print_members(context: &Context, label: &str, nodes: &[NodeId]) -> Result<()> {
    if nodes.is_empty() {
        return Ok(());
    }
    // Not every token may see the names.
    let members = context.client()?.members().await.unwrap_or_default();
    for &node in nodes {
        let member = name_or_id(&context.ui, node, name_of(&members, node));
        context.ui.note(format_args!("{label}: {member}"));
    }
    Ok(())
}

/// Finds a subject's pushes, under both spellings: `token create` trims a subject, but older nodes did not.
async fn pushed_by(
    context: &Context,
    cache: &CacheName,
    subject: &str,
) -> Result<PathsByPusherReply> {
    let client = context.client()?;
    let mut pushed = client.pushed_by(cache, subject).await?;
    if subject.trim() != subject {
        let of_trimmed = client.pushed_by(cache, subject.trim()).await?;
        pushed.paths.extend(of_trimmed.paths);
    }
    Ok(pushed)
}
