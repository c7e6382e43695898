//! `ci start` and `ci finish`: make Nix use a cache and push all builds for the duration of one CI job.
//!
//! They need no service manager, as jobs often run in containers: a job's state is in files in a [`JobDir`].

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::args::unattended::CiCommand;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::built::SEARCH_INTERVAL;
use crate::signals::StopSignals;
use crate::ui::Ui;
use crate::unattended::job_dir::JobDir;
use crate::unattended::unhooked::MissedBuildFinder;
use crate::unattended::worker::push_forever;

mod finish;
mod identity;
mod settings;
mod start;

pub(super) async fn run(context: &Context, subcommand: CiCommand) -> Result<()> {
    let Some(dir) = JobDir::own() else {
        return Err(CliError::Usage(
            "set HOME, or run this with sudo".to_owned(),
        ));
    };
    match subcommand {
        CiCommand::Start(args) => start::run(context, &dir, &args).await,
        CiCommand::Finish { timeout, paths } => {
            finish::run(&context.ui, &dir, timeout, &paths).await
        }
        CiCommand::Push => StopSignals::new().stop(push(&context.ui, &dir)).await,
    }
}

/// The background process of `ci start`, which pushes the queued builds while the job runs.
async fn push(ui: &Ui, dir: &JobDir) -> Result<()> {
    let Some(job) = dir.job()? else {
        return Ok(());
    };
    // Each failure is reported as it happens.
    let mut pusher = job.batch_pusher(ui, false)?;
    // The run holds the job's queue, and the mark is the state of Nix's database when the job started.
    let run = job.run();
    let unhooked = job.mark.map(|start| MissedBuildFinder {
        run: run.clone(),
        store: pusher.evaluator.store.clone(),
        start,
    });
    // Queuing the builds that the hook has missed also gives them a GC root.
    let search = async || {
        if let Some(unhooked) = unhooked.clone()
            && let Ok(Err(error)) = spawn_blocking(move || unhooked.queue_new()).await
        {
            ui.warn(chain(&error));
        }
    };
    // The search also runs before each push. If Nix deleted a pushed build before any search, it would count as lost.
    let pushing = push_forever(&run.queue, &mut pusher, &search);
    let searching = async {
        loop {
            sleep(SEARCH_INTERVAL).await;
            search().await;
        }
    };
    tokio::select! {
        ended = pushing => ended,
        ended = searching => ended,
    }
}
