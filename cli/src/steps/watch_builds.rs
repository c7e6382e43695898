//! Detects the builds of the command that `exec` runs, or those of `push`, and no others, and queues them in a run.
//!
//! If Nix builds in the command's own process, it gets a post-build-hook through the environment. Otherwise the command
//! reaches the Nix daemon through a proxy socket, which observes the builds. They are queued in the run, and also
//! reserved with any CI job on the machine, so that the job does not push them.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, mem};

use attic_node_core::auto_push::queue::reservations::ExecReservations;
use attic_store::StorePath;
use tokio::net::UnixListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use self::dir::HookOrSocketDir;
use crate::exit::{CliError, Result};
use crate::files;
use crate::format::chain;
use crate::machine::daemon;
use crate::machine::hook::{self, PerRunHookScript};
use crate::nix::daemon_proxy::{self, BuildReportChannels, EndedBuild};
use crate::nix::settings::NixSettings;
use crate::nix::{LocalStore, QueryExtent};
use crate::queue::backlog::{QueueBatch, QueueEntry};
use crate::steps::private_builds::reserver::BuildReserver;
use crate::ui::{Ui, unix_now};
use crate::unattended::job_dir::JobDir;
use crate::unattended::run::PerRunQueues;

pub(crate) mod dir;

pub(crate) struct ExecBuildWatcher {
    /// The variables that a command needs in order to be watched.
    pub(crate) env: Vec<(&'static str, OsString)>,
    exec_dir: HookOrSocketDir,
    method: WatchMethod,
}

enum WatchMethod {
    Hook {
        /// Replaces the hook's script at the end, for processes that outlive the command. It queues nothing.
        later_script: String,
    },
    Socket {
        daemon: PathBuf,
        /// The number of builds that are in progress.
        running: watch::Receiver<usize>,
        stop: oneshot::Sender<()>,
        /// Returns whether no build was lost.
        queueing: JoinHandle<bool>,
    },
}

impl ExecBuildWatcher {
    /// `reserver` is given if the builds are for a private cache, and the machine would otherwise publish them.
    pub(crate) fn start(
        ui: &Ui,
        store: &LocalStore,
        run: &PerRunQueues,
        reserver: Option<&BuildReserver>,
    ) -> Result<Self> {
        let settings = NixSettings::of_user().map_err(CliError::NixSettings)?;
        let reservations: Vec<ExecReservations> =
            JobDir::all().iter().map(JobDir::reservations).collect();
        for reservations in &reservations {
            reservations.announce();
        }
        let store_url = settings.get("store").unwrap_or("auto");
        let mut config = env::var("NIX_CONFIG").unwrap_or_default();
        let mut env = Vec::new();
        let (exec_dir, method) = if let Some(daemon) = daemon_socket_for(store_url, store) {
            let exec_dir = HookOrSocketDir::for_socket(store)?;
            let socket = exec_dir.dir.join(SOCKET);
            let listener =
                UnixListener::bind(&socket).map_err(CliError::file("create", &socket))?;
            env.push(("NIX_DAEMON_SOCKET_PATH", socket.into()));
            if store_url.starts_with("unix://") {
                // An explicit socket in `store` would bypass the proxy.
                config += "\nstore = daemon";
            }
            let queuer = BuildQueuer {
                ui: ui.clone(),
                store: store.clone(),
                run: run.clone(),
                reservations,
            };
            let begun = reserver.map(|reserver| reserver.begun.clone());
            (exec_dir, queuer.serve(listener, daemon, begun))
        } else {
            let exec_dir = HookOrSocketDir::for_hook(store)?;
            let hook = PerRunHookScript {
                program: &env::current_exe().map_err(CliError::file("find", "this program"))?,
                queue: run.queue.dir().to_owned(),
                gcroots: store.gcroots(),
                reservations: reservations.into_iter().map(|dir| dir.0).collect(),
                is_exclusive: reserver.is_some(),
                sharing_queue: reserver.and_then(|reserver| reserver.sharing_queue.clone()),
            };
            // Nix runs only one hook, so the script also calls the one that was configured before.
            let next = hook::configured(&settings);
            let file = exec_dir.dir.join(HOOK);
            files::write(&file, hook.script(next).as_bytes(), 0o700)
                .map_err(CliError::file("write", &file))?;
            config += &format!("\n{} = {}", hook::SETTING, file.display());
            let later_script = hook.pass_through_script(next);
            (exec_dir, WatchMethod::Hook { later_script })
        };
        env.push(("NIX_CONFIG", config.into()));
        Ok(Self {
            env,
            exec_dir,
            method,
        })
    }

    /// Stops watching. From now on, Nix works for the command's remaining processes as it does without `exec`.
    ///
    /// **Errors**: a build may not have been queued.
    pub(crate) async fn stop(self) -> Result<()> {
        let mut is_complete = true;
        let replaced = match self.method {
            WatchMethod::Hook { later_script } => {
                let file = self.exec_dir.dir.join(HOOK);
                files::write(&file, later_script.as_bytes(), 0o700)
            }
            WatchMethod::Socket {
                daemon,
                mut running,
                stop,
                queueing,
            } => {
                // Replace the proxy socket by a link to the real one, resolving any such link of an earlier `exec`.
                let daemon = daemon.canonicalize().unwrap_or(daemon);
                let linked = files::link(&self.exec_dir.dir.join(SOCKET), &daemon);
                // Wait for builds that the command has left running, since our exit would cut their connections.
                let idle = running.wait_for(|count| *count == 0);
                is_complete = timeout(BUILDS_WAIT_MAX, idle).await.is_ok();
                drop(stop);
                is_complete &= queueing.await?;
                linked
            }
        };
        replaced.map_err(CliError::file("write in", &self.exec_dir.dir))?;
        self.exec_dir.clean_up();
        if !is_complete {
            let message = "some builds may not be pushed: they were not queued, or a process of the command was still building";
            return Err(CliError::Incomplete(message.to_owned()));
        }
        Ok(())
    }
}

/// The socket of the daemon, if Nix uses one for the store at `store_url`.
fn daemon_socket_for(store_url: &str, store: &LocalStore) -> Option<PathBuf> {
    let name = store_url.split('?').next().unwrap_or(store_url);
    let uses_default = match name.strip_prefix("unix://") {
        Some("") => true,
        Some(socket) => return Some(socket.into()),
        None if name == "auto" => daemon::is_there() && !files::is_writable(&store.state_dir),
        None => name == "daemon",
    };
    uses_default.then(daemon::socket)
}

#[derive(Clone)]
struct BuildQueuer {
    ui: Ui,
    store: LocalStore,
    run: PerRunQueues,
    reservations: Vec<ExecReservations>,
}

impl BuildQueuer {
    /// Starts the proxy on `listener`, and a task that queues the builds which it reports.
    fn serve(
        self,
        listener: UnixListener,
        daemon: PathBuf,
        begun: Option<UnboundedSender<String>>,
    ) -> WatchMethod {
        let (ended, builds) = unbounded_channel();
        let (count, running) = watch::channel(0);
        let (stop, stopped) = oneshot::channel();
        let reports = BuildReportChannels {
            begun,
            ended,
            running: count,
        };
        let proxy = daemon_proxy::serve(listener, daemon.clone(), reports);
        let ui = self.ui.clone();
        tokio::spawn(async move {
            let error = proxy.await;
            ui.warn(format_args!(
                "the command cannot reach the Nix daemon any more: {error}"
            ));
        });
        WatchMethod::Socket {
            daemon,
            running,
            stop,
            queueing: tokio::spawn(self.queue_all(builds, stopped)),
        }
    }

    /// Queues builds until stopped, including those that were already reported. Returns whether none was lost.
    async fn queue_all(
        self,
        mut ended: UnboundedReceiver<EndedBuild>,
        mut stopped: oneshot::Receiver<()>,
    ) -> bool {
        let mut builds = Vec::new();
        let mut is_complete = true;
        let mut is_stopped = false;
        loop {
            tokio::select! {
                received = ended.recv_many(&mut builds, usize::MAX) => if received == 0 {
                    return is_complete;
                },
                _ = &mut stopped, if !is_stopped => {
                    is_stopped = true;
                    ended.close();
                    continue;
                }
            }
            let builds = mem::take(&mut builds);
            let queuer = self.clone();
            let queued = spawn_blocking(move || queuer.queue(builds)).await;
            if let Err(error) = queued.unwrap_or_else(|error| Err(error.into())) {
                self.ui
                    .warn(format_args!("not queued to be pushed: {}", chain(&error)));
                is_complete = false;
            }
        }
    }

    /// Queues the valid outputs. If some are missing, Nix may not have registered them yet, so the proxy reports again.
    fn queue(&self, builds: Vec<EndedBuild>) -> Result<()> {
        let outputs: Vec<Vec<StorePath>> = builds
            .iter()
            .map(|build| outputs_of(&self.store, &build.derivation))
            .collect();
        let all: BTreeSet<StorePath> = outputs.iter().flatten().cloned().collect();
        let valid = self.store.query(&all, QueryExtent::Paths)?.paths;
        let batch: QueueBatch = valid
            .into_iter()
            .map(|path| (path.info.path, QueueEntry::new(unix_now())))
            .collect();
        for reservations in &self.reservations {
            for path in batch.keys() {
                reservations.add(path);
            }
        }
        self.run.add(&self.store, &batch)?;
        for (build, outputs) in builds.into_iter().zip(outputs) {
            if outputs.is_empty() || outputs.iter().any(|path| !batch.contains_key(path)) {
                build.report_again();
            }
        }
        Ok(())
    }
}

fn outputs_of(store: &LocalStore, derivation: &str) -> Vec<StorePath> {
    let known = store.outputs_just_built(derivation);
    if !known.is_empty() {
        return known;
    }
    // A content-addressed derivation may have built a path that was valid already.
    let all_outputs = format!("{derivation}^*");
    store.find(all_outputs.as_ref()).unwrap_or_default()
}

const SOCKET: &str = "socket";
const HOOK: &str = "hook";
const BUILDS_WAIT_MAX: Duration = Duration::from_secs(30);
