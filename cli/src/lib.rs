//! The command line of attic-node.
//!
//! Each subcommand is a file in `commands`, with its options in `args`, and prints through `ui`, `show` and `format`.
//! `context` and `logins` choose the node, and `client` talks to it. `push` and `sending` upload paths to a cache,
//! `unattended` and `queue` do so automatically, and `import` reads other caches. `nix` queries the local Nix,
//! `machine` changes its settings and the services, and `doctor` checks them. `steps` has procedures that commands
//! share, and `nix_conf` makes edits that can be undone.
//!
//! Words to know, besides those of the store, p2p and node crates:
//!
//! - the **service** is the machine's system-wide node. It is set up by `install`, by the Debian package, or by the
//!   **module** for NixOS or nix-darwin;
//! - the **pusher** is a second service, which pushes the builds that Nix's post-build-hook has queued. A CI job has a
//!   pusher of its own;
//! - the `follow` service keeps the caches' keys in nix.conf current;
//! - a build is **reserved** if an `attic-node exec` pushes it itself, so that other pushers leave it out;
//! - with **build-once**, Nix waits for a build that another member is running, and fetches the outputs.
//!
//! This example works with every later version. All other items of the crate are internal, and may change.
//!
//! ```
//! use attic_node_cli::nix_conf::{NixConf, Substituter};
//!
//! let mine = "cores = 4";
//! let mut conf = NixConf::parse(Some(mine));
//! let main = "main".parse()?;
//! let url = "http://127.0.0.1:7745/main".to_owned();
//! let public_keys = vec!["main:AAAA".to_owned()];
//! conf.add(&main, &Substituter { url: url.clone(), public_keys });
//! let used = String::from_utf8(conf.render().unwrap())?;
//! assert!(used.contains("\nextra-substituters = http://127.0.0.1:7745/main\n"));
//! conf.remove(&main, &url);
//! assert_eq!(conf.render().as_deref(), Some(mine.as_bytes()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::env;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::slice::from_ref;
use std::time::Duration;

use attic_node_core::api::command_hints::{NodeLocation, ShellContext};
use attic_node_core::sys::redact::redact;
use clap::FromArgMatches;
use clap::error::{ContextKind, ContextValue};
use tokio::runtime::Runtime;

pub use crate::args::help::command;
use crate::args::login::{LoginArgs, LoginChoice};
use crate::args::{Cli, CliCommand};
use crate::commands::hook;
use crate::context::Context;
use crate::exit::CliError;
use crate::input::{secret, ticket};
use crate::ui::Ui;

#[cfg(target_env = "gnu")]
mod allocator;
mod args;
mod build_hook;
pub mod client;
mod commands;
mod context;
mod doctor;
mod exit;
mod files;
#[cfg(test)]
mod fixtures;
mod format;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod import;
mod input;
mod logins;
mod machine;
#[cfg(target_env = "gnu")]
mod name_service;
pub mod nix;
pub mod nix_conf;
mod path_filter;
pub mod push;
mod queue;
mod running_node;
mod sending;
mod shell;
mod show;
mod signals;
mod steps;
mod ui;
mod unattended;

/// Parses the command line, runs the subcommand and prints any error.
pub fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        name_service::use_built_in();
    }
    let first_argument = env::args_os().nth(1).unwrap_or_default();
    // Nix waits for its hooks, so they skip the setup of the other commands.
    if first_argument == "hook" {
        hook::main();
        return ExitCode::SUCCESS;
    }
    if first_argument == "build-hook" {
        return build_hook::main();
    }
    machine::job_log::start_rotating();
    let mut command = command();
    if first_argument == "demo" {
        // The demo ignores the variables, so a malformed one must not stop it.
        command = command.mut_args(|argument| argument.env(None));
    }
    if first_argument == "-h" {
        command = args::help::with_short_help(command);
    }
    if !should_wrap_help() {
        command = command.term_width(0);
    }
    let parsed = command
        .try_get_matches()
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, LoginChoice::of(&matches))));
    let (cli, login) = parsed.unwrap_or_else(|error| redact_passwords(error).exit());
    #[cfg(target_env = "gnu")]
    if matches!(cli.command, CliCommand::Up(_) | CliCommand::Join(_)) {
        allocator::limit_arenas();
    }
    let mut context = Context::new(&cli.global, Ui::new());
    let chosen = login.and_then(|login| context.choose_login(login));
    context.ui.set_shell(match cli.command {
        CliCommand::Install(_) => ShellContext::new(NodeLocation::Service),
        _ => context.shell(),
    });
    let ui = context.ui.clone();
    // Other users can read the command line, so `hide` executes the program again with the secret in a pipe.
    match &cli.command {
        CliCommand::Join(args) => ticket::hide(&ui, &args.ticket),
        CliCommand::Install(args) => ticket::hide(&ui, &args.ticket),
        CliCommand::Login(LoginArgs {
            token: Some(token), ..
        }) => secret::hide(&ui, "token", token, from_ref(token)),
        _ => {}
    }
    let runtime = chosen.and_then(|()| Runtime::new().map_err(CliError::Output));
    let ended = runtime.and_then(|runtime| {
        let ended = runtime.block_on(commands::run(context.clone(), cli.command));
        // Results of threads still reading files are no longer needed.
        runtime.shutdown_timeout(SHUTDOWN_MAX);
        ended
    });
    match ended {
        Err(error) if error.exit_code() != 0 => {
            let error = error.adapt_to_shell(ui.shell());
            context.fail(&error);
            error.exit_code().into()
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Whether a person reads the help, perhaps in a pager. A script gets each paragraph on one line.
fn should_wrap_help() -> bool {
    io::stdout().is_terminal() || io::stderr().is_terminal() || env::var_os("COLUMNS").is_some()
}

/// Removes passwords from a clap error, which repeats the argument that it refuses.
fn redact_passwords(mut error: clap::Error) -> clap::Error {
    use ContextKind::{InvalidArg, InvalidSubcommand, InvalidValue};
    for kind in [InvalidArg, InvalidSubcommand, InvalidValue] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            error.insert(kind, ContextValue::String(redact(text)));
        }
    }
    error
}

/// How long the exit waits for blocking threads.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);
