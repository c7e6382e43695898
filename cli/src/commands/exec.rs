//! `exec`

use std::collections::BTreeSet;
use std::future::pending;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use std::{env, fs};

use attic_store::StorePath;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::args::unattended::ExecArgs;
use crate::backlog::Entry;
use crate::commands::queue::{drain, push_forever};
use crate::commands::sending::{BatchPusher, observer};
use crate::commands::signals::{Signals, interruptible};
use crate::context::Context;
use crate::exit::{CliError, Result, fail_with};
use crate::files;
use crate::format::chain;
use crate::nix::derivation::outputs;
use crate::nix::effect::Settings;
use crate::nix::{Extent, LocalStore, daemon_proxy};
use crate::queue::Queue;

use crate::machine::{daemon, hook};
use crate::ui::{Ui, unix_now};

pub(super) async fn run(context: &Context, args: &ExecArgs) -> Result<()> {
    let ui = &context.ui;
    let mut pusher =
        BatchPusher::new(context, &args.cache, &args.send, observer(ui, false, false))?;
    pusher
        .check_cache()
        .await
        .map_err(|error| error.of_push_to(&args.cache))?;
    // The path of a socket must be short, which TMPDIR may not be.
    let dir =
        tempfile::tempdir_in("/tmp").map_err(CliError::file("create a directory in", "/tmp"))?;
    let queue = Queue::new(dir.path().join("queue"));
    queue.create()?;

    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]);
    let store = pusher.store.clone();
    let listener = watch_builds(&mut command, &store, dir.path(), &queue)?;
    let (ended, builds) = unbounded_channel();
    let mut queueing = tokio::spawn(queue_outputs(ui.clone(), builds, store, queue.clone()));
    let pushing = async {
        // Paths that stay queued are tried again, and reported, at the end.
        let _ = push_forever(context, &queue, &mut pusher).await;
        pending().await
    };
    let status = tokio::select! {
        status = run_command(&mut command) => status?,
        status = relay(ui, listener, ended) => status,
        status = pushing => status,
    };
    // A process that the command has left behind may keep its connection.
    let is_queued = timeout(QUEUEING_MAX, &mut queueing)
        .await
        .is_ok_and(|done| done.unwrap_or(false));

    let mut pushed = Ok(());
    if !queue.read()?.entries().is_empty() {
        let limit = "1h".parse().expect("the time is well-formed");
        pushed = interruptible(drain(context, &args.cache, &queue, &args.send, limit)).await;
    }
    pushed = pushed.and(fail_with(
        (!is_queued).then_some("some builds may not be pushed: they were not queued, or a process of the command still uses Nix"),
    ));
    match status.code().or(status.signal().map(|signal| 128 + signal)) {
        Some(0) | None => pushed,
        Some(code) => {
            pushed.unwrap_or_else(|error| ui.fail(&error));
            Err(CliError::Command(code as u8))
        }
    }
}

/// Has the command's builds reported: by a hook that writes to `queue` if Nix runs them in the
/// command's own process, or else to the socket that is returned.
fn watch_builds(
    command: &mut Command,
    store: &LocalStore,
    dir: &Path,
    queue: &Queue,
) -> Result<Option<(UnixListener, PathBuf)>> {
    let settings = Settings::of_user().map_err(CliError::NixSettings)?;
    let named = settings.get("store").unwrap_or("auto");
    let daemon = match named
        .strip_prefix("unix://")
        .filter(|path| !path.is_empty())
    {
        Some(socket) => Some(socket.into()),
        None if named == "auto" => {
            (daemon::is_there() && !files::is_writable(&store.state_dir)).then(daemon::socket)
        }
        None => matches!(named, "daemon" | "unix://").then(daemon::socket),
    };
    let mut config = env::var("NIX_CONFIG").unwrap_or_default();
    let listener = if let Some(daemon) = daemon {
        let socket = dir.join("socket");
        command.env("NIX_DAEMON_SOCKET_PATH", &socket);
        if named.starts_with("unix://") {
            config += "\nstore = daemon";
        }
        Some((
            UnixListener::bind(&socket).map_err(CliError::file("create", socket))?,
            daemon,
        ))
    } else {
        let (program, file) = (
            env::current_exe().map_err(CliError::file("find", "this program"))?,
            dir.join("hook"),
        );
        let configured = settings.get(hook::SETTING).filter(|it| !it.is_empty());
        let script = hook::script(&program, queue.dir(), configured);
        files::write(&file, script.as_bytes(), 0o700).map_err(CliError::file("write", &file))?;
        config += &format!("\n{} = {}", hook::SETTING, file.display());
        None
    };
    command.env("NIX_CONFIG", config);
    Ok(listener)
}

/// Passes signals on, and waits for the command's end.
async fn run_command(command: &mut Command) -> Result<ExitStatus> {
    let (mut signals, program) = (Signals::new(), command.as_std().get_program().to_owned());
    let mut child = command.spawn().map_err(CliError::file("run", &program))?;
    let pid = child.id().and_then(|id| Pid::from_raw(id as i32));
    loop {
        tokio::select! {
            status = child.wait() => return status.map_err(CliError::file("run", program)),
            kind = signals.next_kind() => {
                if let Some((pid, signal)) = pid.zip(Signal::from_named_raw(kind.as_raw_value())) {
                    let _ = kill_process(pid, signal);
                }
            }
        }
    }
}

/// Never returns.
async fn relay(
    ui: &Ui,
    sockets: Option<(UnixListener, PathBuf)>,
    ended: UnboundedSender<String>,
) -> ExitStatus {
    if let Some((listener, daemon)) = sockets {
        let error = daemon_proxy::serve(listener, daemon, ended).await;
        ui.warn(format_args!(
            "the command cannot reach the Nix daemon any more: {error}"
        ));
    }
    pending().await
}

/// Queues the outputs of the builds that have succeeded. Returns whether none was lost.
async fn queue_outputs(
    ui: Ui,
    mut ended: UnboundedReceiver<String>,
    store: LocalStore,
    queue: Queue,
) -> bool {
    let (mut derivations, mut is_complete) = (Vec::new(), true);
    while ended.recv_many(&mut derivations, usize::MAX).await > 0 {
        let (derivations, store, queue) = (
            std::mem::take(&mut derivations),
            store.clone(),
            queue.clone(),
        );
        let queued = spawn_blocking(move || -> Result<()> {
            let paths =
                BTreeSet::from_iter(derivations.iter().flat_map(|it| outputs_of(&store, it)));
            let valid = store.query(&paths, Extent::Paths)?.paths.into_iter();
            Ok(queue.add(
                &valid
                    .map(|path| (path.info.path, Entry::new(unix_now())))
                    .collect(),
            )?)
        });
        if let Err(error) = queued.await.unwrap_or_else(|error| Err(error.into())) {
            ui.warn(format_args!("not queued to be pushed: {}", chain(&error)));
            is_complete = false;
        }
    }
    is_complete
}

fn outputs_of(store: &LocalStore, derivation: &str) -> Vec<StorePath> {
    let known = outputs(&fs::read_to_string(derivation).unwrap_or_default());
    if known.is_empty() {
        // Only Nix knows the outputs of a content-addressed derivation, and none after a failure.
        return store
            .find(format!("{derivation}^*").as_ref())
            .unwrap_or_default();
    }
    known
        .iter()
        .filter_map(|path| store.resolve(path.as_ref()).ok())
        .collect()
}

const QUEUEING_MAX: Duration = Duration::from_secs(30);
