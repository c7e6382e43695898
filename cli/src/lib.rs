//! The command line of attic-node.
//!
//! Each subcommand is a file in `commands` and prints through [`ui`]. Logic that needs no output is
//! in the other modules, so tests need no terminal. Five terms: the *node* is the server that
//! stores data; a *cache* is a named set of store paths on it; a *closure* is a set of paths with
//! their transitive references; *push* uploads a closure to a cache; *use* makes Nix substitute
//! from a cache.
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
//! assert!(conf.render().unwrap().contains("\nextra-substituters = http://127.0.0.1:7745/main\n"));
//! conf.remove(&main, &url);
//! assert_eq!(conf.render().as_deref(), Some(mine));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::runtime::Runtime;

use crate::args::Cli;
use crate::commands::hook;
use crate::context::Context;
use crate::exit::{CliError, Exit};
use crate::ui::Ui;

pub mod args;
pub mod backlog;
pub mod client;
mod commands;
pub mod context;
mod doctor;
pub mod exit;
pub mod import;
pub mod nix;
pub mod nix_conf;
pub mod pasted;
pub mod push;
pub mod queue;
pub mod shell;
mod system;
pub mod ui;
pub mod watch;
pub mod words;

/// Parses the command line, runs the subcommand and prints any error.
pub fn main() -> ExitCode {
    if hook::is_called() {
        hook::main();
        return Exit::Ok.into();
    }
    let cli = Cli::parse();
    let ui = Ui::new();
    let context = Context::new(&cli.global, ui.clone());
    let runtime = Runtime::new().map_err(CliError::Output);
    let ended = runtime.and_then(|runtime| {
        let ended = runtime.block_on(commands::run(context, cli.verb));
        // Results of threads still reading files are no longer needed.
        runtime.shutdown_timeout(SHUTDOWN_MAX);
        ended
    });
    let exit = match &ended {
        Ok(()) => Exit::Ok,
        Err(error) => error.exit(),
    };
    if let Err(error) = &ended
        && exit != Exit::Ok
    {
        ui.fail(error);
    }
    exit.into()
}

const SHUTDOWN_MAX: Duration = Duration::from_secs(1);
