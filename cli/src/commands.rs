//! Dispatches the subcommands. Each module is named after its subcommand, calls the node, and prints the result.

use crate::args::CliCommand;
use crate::args::unattended::{CiCommand, QueueCommand};
use crate::context::Context;
use crate::exit::Result;
use crate::path_filter::FilterArgs;
use crate::signals::interruptible;
use crate::unattended::job::node::{RequiredAccess, for_ci_job};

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

pub(crate) async fn run(context: Context, subcommand: CliCommand) -> Result<()> {
    // Patterns are globs, so warn of those that look like regular expressions.
    let filter = filter_of(&subcommand);
    for pattern in filter.iter().flat_map(|filter| filter.regex_like()) {
        context.ui.warn(format_args!("--exclude {pattern}"));
    }
    let context = match &subcommand {
        CliCommand::Doctor(_) => for_ci_job(context, RequiredAccess::Caches).await,
        CliCommand::Push(_) | CliCommand::Pin(_) => {
            for_ci_job(context, RequiredAccess::Changes).await
        }
        CliCommand::Status(_) | CliCommand::Peers(_) => {
            for_ci_job(context, RequiredAccess::Status).await
        }
        _ => context,
    };
    match subcommand {
        CliCommand::Install(args) => install::run(&context, &args).await,
        CliCommand::Uninstall(args) => uninstall::run(&context, &args).await,
        CliCommand::Doctor(args) => doctor::run(&context, &args).await,
        CliCommand::Man { dir } => completions::write_man_pages(&dir),
        CliCommand::Stopped => {
            stopped::run(&context);
            Ok(())
        }
        CliCommand::Upgraded => upgraded::run(&context),
        CliCommand::Follow(args) => follow::run(&context, &args).await,
        CliCommand::Demo(args) => demo::run(&context.ui, args).await,
        CliCommand::Up(args) => up::run(context, args).await,
        CliCommand::Push(args) => interruptible(push::run(&context, args)).await,
        CliCommand::Exec(args) => exec::run(&context, &args).await,
        CliCommand::Ci(subcommand) => ci::run(&context, subcommand).await,
        CliCommand::WatchStore(args) => watch_store::run(&context, &args).await,
        // Only reached when options precede the subcommand; otherwise `hook::main` runs.
        CliCommand::Hook(args) => {
            hook::run(&context, &args);
            Ok(())
        }
        CliCommand::Queue(subcommand) => queue::run(&context, subcommand).await,
        CliCommand::Import(subcommand) => import::run(&context, subcommand).await,
        CliCommand::Login(args) => login::run(&context, &args).await,
        CliCommand::Use(args) => use_cache::run(&context, &args).await,
        CliCommand::Unuse(args) => unuse::run(&context, &args).await,
        CliCommand::Cache(subcommand) => cache::run(&context, subcommand).await,
        CliCommand::Ls(args) => ls::run(&context, &args).await,
        CliCommand::Du(args) => du::run(&context, &args).await,
        CliCommand::Rm(args) => rm::run(&context, &args).await,
        CliCommand::Quarantine(args) => rm::quarantine(&context, &args).await,
        CliCommand::Pin(subcommand) => pin::run(&context, subcommand).await,
        CliCommand::Gc(args) => gc::run(&context, &args).await,
        CliCommand::Verify(args) => verify::run(&context, &args).await,
        CliCommand::Status(args) => status::run(&context, args).await,
        CliCommand::Cluster(subcommand) => cluster::run(&context, subcommand).await,
        CliCommand::S3(subcommand) => s3::run(&context, subcommand).await,
        CliCommand::Invite(args) => invite::run(&context, args).await,
        CliCommand::Join(args) => join::run(context, &args).await,
        CliCommand::Leave(args) => leave::run(&context, &args).await,
        CliCommand::Share(subcommand) => share::run(&context, subcommand).await,
        CliCommand::BuildOnce(subcommand) => build_once::run(&context, subcommand).await,
        CliCommand::Peers(args) => peers::run(&context, args).await,
        CliCommand::Revoke(args) => revoke::run(&context, &args).await,
        CliCommand::Ticket(subcommand) => ticket::run(&context, subcommand).await,
        CliCommand::Member(subcommand) => admin::run_member(&context, subcommand).await,
        CliCommand::Admin(subcommand) => admin::run(&context, subcommand).await,
        CliCommand::Key(subcommand) => key::run(&context, subcommand).await,
        CliCommand::Token(subcommand) => token::run(&context, subcommand).await,
        CliCommand::Config(subcommand) => config::run(&context, &subcommand),
        CliCommand::Completions { shell } => completions::run(&context, shell),
    }
}

fn filter_of(subcommand: &CliCommand) -> Option<&FilterArgs> {
    Some(match subcommand {
        CliCommand::Install(args) => &args.filter,
        CliCommand::Push(args) => &args.send.filter,
        CliCommand::Exec(args) => &args.send.filter,
        CliCommand::WatchStore(args) => &args.send.filter,
        CliCommand::Ci(CiCommand::Start(args)) => &args.filter,
        CliCommand::Queue(QueueCommand::Run(args)) => &args.send.filter,
        CliCommand::Queue(QueueCommand::Flush(args)) => &args.run.send.filter,
        _ => return None,
    })
}
