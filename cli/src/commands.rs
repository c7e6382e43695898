//! The subcommands, one per file. Each is a thin layer that calls the node, the store or a pure
//! module and prints the result.

use crate::args::Verb;
use crate::args::unattended::{CiVerb, QueueVerb};
use crate::context::Context;
use crate::exit::Result;
use crate::path_filter::FilterArgs;
use crate::signals::interruptible;
use crate::unattended::job::node::{Access, of_job};

mod admin;
mod build_once;
mod cache;
mod ci;
mod cluster;
mod completions;
mod config;
mod demo;
mod doctor;
mod du;
mod exec;
mod follow;
mod gc;
pub(crate) mod hook;
mod import;
mod install;
mod invite;
mod join;
mod key;
mod leave;
mod login;
mod ls;
mod peers;
mod pin;
mod push;
mod queue;
mod revoke;
mod rm;
mod s3;
mod share;
mod status;
mod stopped;
mod ticket;
mod token;
mod uninstall;
mod unuse;
mod up;
mod upgraded;
mod use_cache;
mod verify;
mod watch_store;

pub(crate) async fn run(context: Context, verb: Verb) -> Result<()> {
    for pattern in filter_of(&verb)
        .iter()
        .flat_map(|filter| filter.regex_like())
    {
        context.ui.warn(format_args!("--exclude {pattern}"));
    }
    match verb {
        Verb::Install(args) => install::run(&context, &args).await,
        Verb::Uninstall(args) => uninstall::run(&context, &args).await,
        Verb::Doctor(args) => doctor::run(&of_job(context, Access::Caches).await, &args).await,
        Verb::Man { dir } => completions::man(&dir),
        Verb::Stopped => {
            stopped::run(&context);
            Ok(())
        }
        Verb::Upgraded => upgraded::run(&context),
        Verb::Follow(args) => follow::run(&context, &args).await,
        Verb::Demo(args) => demo::run(&context.ui, args).await,
        Verb::Up(args) => up::run(context, args).await,
        Verb::Push(args) => {
            let context = of_job(context, Access::Changes).await;
            interruptible(push::run(&context, args)).await
        }
        Verb::Exec(args) => exec::run(&context, &args).await,
        Verb::Ci(verb) => ci::run(&context, verb).await,
        Verb::WatchStore(args) => watch_store::run(&context, &args).await,
        // Only reached when options precede the subcommand; otherwise `hook::main` runs.
        Verb::Hook(args) => {
            hook::run(&context, &args);
            Ok(())
        }
        Verb::Queue(verb) => queue::run(&context, verb).await,
        Verb::Import(verb) => import::run(&context, verb).await,
        Verb::Login(args) => login::run(&context, &args).await,
        Verb::Use(args) => use_cache::run(&context, &args).await,
        Verb::Unuse(args) => unuse::run(&context, &args).await,
        Verb::Cache(verb) => cache::run(&context, verb).await,
        Verb::Ls(args) => ls::run(&context, &args).await,
        Verb::Du(args) => du::run(&context, &args).await,
        Verb::Rm(args) => rm::run(&context, &args).await,
        Verb::Quarantine(args) => rm::quarantine(&context, &args).await,
        Verb::Pin(verb) => pin::run(&of_job(context, Access::Changes).await, verb).await,
        Verb::Gc(args) => gc::run(&context, &args).await,
        Verb::Verify(args) => verify::run(&context, &args).await,
        Verb::Status(args) => status::run(&of_job(context, Access::Status).await, args).await,
        Verb::Cluster(verb) => cluster::run(&context, verb).await,
        Verb::S3(verb) => s3::run(&context, verb).await,
        Verb::Invite(args) => invite::run(&context, args).await,
        Verb::Join(args) => join::run(context, &args).await,
        Verb::Leave(args) => leave::run(&context, &args).await,
        Verb::Share(verb) => share::run(&context, verb).await,
        Verb::BuildOnce(verb) => build_once::run(&context, verb).await,
        Verb::Peers(args) => peers::run(&of_job(context, Access::Status).await, args).await,
        Verb::Revoke(args) => revoke::run(&context, &args).await,
        Verb::Ticket(verb) => ticket::run(&context, verb).await,
        Verb::Member(verb) => admin::member(&context, verb).await,
        Verb::Admin(verb) => admin::run(&context, verb).await,
        Verb::Key(verb) => key::run(&context, verb).await,
        Verb::Token(verb) => token::run(&context, verb).await,
        Verb::Config(verb) => config::run(&context, &verb),
        Verb::Completions { shell } => completions::run(&context, shell),
    }
}

fn filter_of(verb: &Verb) -> Option<&FilterArgs> {
    Some(match verb {
        Verb::Install(args) => &args.filter,
        Verb::Push(args) => &args.send.filter,
        Verb::Exec(args) => &args.send.filter,
        Verb::WatchStore(args) => &args.send.filter,
        Verb::Ci(CiVerb::Start(args)) => &args.filter,
        Verb::Queue(QueueVerb::Run(args)) => &args.send.filter,
        Verb::Queue(QueueVerb::Flush(args)) => &args.run.send.filter,
        _ => return None,
    })
}
