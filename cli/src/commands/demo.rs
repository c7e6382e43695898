//! `demo`: starts three nodes on loopback, and shows a push, a crash, a fetch and a removal.
//!
//! Every process and file belongs to a value that removes it when dropped. So the demo cleans up in the same way after
//! a normal end, an error and a signal.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{env, fmt};

use attic_node_core::api::{CopyShortageCause, JoinRequest};
use tokio::signal::unix::{SignalKind, signal};

use self::fetch::ClosureFetcher;
use self::member::DemoMember;
use self::packages::DemoPackages;
use self::process::poll_until;
use crate::args::DemoArgs;
use crate::exit::{CliError, Result};
use crate::files::private_temp_dir;
use crate::format::{bytes, count};
use crate::nix::Closure;
use crate::show::path_details::reference_count;
use crate::signals::{StopSignals, hangups};
use crate::ui::Ui;

mod fetch;
mod member;
mod node;
mod packages;
mod process;

/// Runs the demo, or with `--node` one of its nodes. Takes no `Context`, so that no setting of the machine reaches it.
pub(super) async fn run(ui: &Ui, args: DemoArgs) -> Result<()> {
    if let Some(name) = args.node {
        return node::serve(name).await;
    }
    let mut stopped = Box::pin(stop_signal());
    let parent = temp_dir();
    let dir = private_temp_dir(&parent, "attic-node-demo-")
        .map_err(CliError::file("create a folder in", parent))?;
    let ([bob, ci], packages) = tokio::select! {
        biased;
        () = &mut stopped => return Err(CliError::DemoInterrupted),
        survivors = run_scenario(ui, dir.path()) => survivors?,
    };
    if io::stdout().is_terminal() {
        // The scenario has removed all paths, and the page should have something to show.
        bob.push(&packages.new).await?;
        poll_until("the gossip", async || Ok(ci.known_paths().await? > 0)).await?;
        print_step(ui, "Pushed", "app-1.1 and its library again, to bob");
        let page = format!("{}/#overview", ci.client.endpoint());
        let token = ci.client.token_text().unwrap_or_default();
        print_step(ui, "Open", format!("{page} and sign in with {token}"));
        print_step(ui, "Ctrl-C", "stops bob and ci, and removes all files");
        stopped.await;
    }
    Ok(())
}

/// Runs all steps of the demo. Returns the members that are still running, and the packages.
async fn run_scenario(ui: &Ui, dir: &Path) -> Result<([DemoMember; 2], DemoPackages)> {
    let started = Instant::now();
    let [alice, bob, ci] = start_cluster(ui, dir).await?;
    let packages = DemoPackages::write(dir).map_err(CliError::file("make packages in", dir))?;
    push_both_versions(ui, &alice, &packages).await?;
    wait_for_gossip(ui, &alice, &ci).await?;
    wait_for_copies(ui, &alice, &bob, &packages).await?;

    drop(alice);
    poll_until("ci to miss alice", async || ci.has_peers(1).await).await?;
    print_step(ui, "Killed", "alice, with SIGKILL");

    fetch_update(ui, dir, &ci, &packages.new).await?;
    remove_both_versions(ui, &bob, &ci, &packages).await?;
    collect_garbage(ui, &bob, &ci).await?;
    let seconds = started.elapsed().as_secs_f64();
    print_step(ui, "Done", format!("in {seconds:.1} s"));
    Ok(([bob, ci], packages))
}

async fn start_cluster(ui: &Ui, dir: &Path) -> Result<[DemoMember; 3]> {
    let start = |name| DemoMember::start(dir, name);
    let (alice, bob, ci) = tokio::try_join!(start("alice"), start("bob"), start("ci"))?;
    print_step(ui, "Started", "three nodes on 127.0.0.1: alice, bob and ci");

    for member in [&bob, &ci] {
        let ticket = alice.invite().await?;
        let request = JoinRequest {
            ticket,
            ..JoinRequest::default()
        };
        member.client.join(&request).await?;
    }
    poll_until("the nodes to connect", async || ci.has_peers(2).await).await?;
    print_step(ui, "Joined", "bob and ci to alice's cluster, by ticket");
    Ok([alice, bob, ci])
}

async fn push_both_versions(ui: &Ui, alice: &DemoMember, packages: &DemoPackages) -> Result<()> {
    for (what, closure) in [
        ("app-1.0 and its library to alice", &packages.old),
        ("app-1.1, which has one more line", &packages.new),
    ] {
        let pushed = alice.push(closure).await?;
        let sent = bytes(pushed.sent_bytes);
        let size = bytes(pushed.nar_bytes);
        print_step(ui, "Pushed", format!("{what}: sent {sent} of {size}"));
    }
    Ok(())
}

async fn wait_for_gossip(ui: &Ui, alice: &DemoMember, ci: &DemoMember) -> Result<()> {
    let pushed = alice.stored_paths().await?;
    poll_until("the gossip", async || Ok(ci.known_paths().await? == pushed)).await?;
    let known = count(pushed, "path");
    let stored = ci.stored_paths().await?;
    let heard = format!("of {known} on ci, by gossip; it stores {stored} of them");
    print_step(ui, "Heard", heard);
    Ok(())
}

async fn wait_for_copies(
    ui: &Ui,
    alice: &DemoMember,
    bob: &DemoMember,
    packages: &DemoPackages,
) -> Result<()> {
    let pushed = alice.stored_paths().await?;
    let mut how = "in the background";
    poll_until("the copies", async || {
        // A member with a nearly full disk takes no copies, but keeps the paths that it serves.
        if alice.missing_copies_reason().await? == Some(CopyShortageCause::NoRoom) {
            how = "by fetching them there, since the disk is too full for automatic copies";
            for closure in [&packages.old, &packages.new] {
                let fetcher = ClosureFetcher::new(bob, closure).await?;
                fetcher.fetch_without_nix().await?;
            }
        }
        Ok(bob.stored_paths().await? == pushed)
    })
    .await?;
    let copied = count(pushed, "path");
    print_step(ui, "Copied", format!("{copied} to bob, {how}"));
    Ok(())
}

async fn fetch_update(ui: &Ui, dir: &Path, ci: &DemoMember, closure: &Closure) -> Result<()> {
    let fetcher = ClosureFetcher::new(ci, closure).await?;
    let stored = count(ci.stored_paths().await?, "path");
    let checker = match fetcher.fetch_with_nix(dir).await {
        Ok(()) => "with Nix, which fetched into a temporary store".to_owned(),
        Err(error) => {
            fetcher.fetch_without_nix().await?;
            format!("without Nix ({error})")
        }
    };
    poll_until("ci to store the paths", async || {
        Ok(ci.stored_paths().await? == closure.paths.len() as u64)
    })
    .await?;
    let size = bytes(closure.paths.iter().map(|path| path.info.nar_size).sum());
    let fetched = format!("app-1.1 and its library ({size}) through ci, which stored {stored}");
    print_step(ui, "Fetched", fetched);
    print_step(ui, "Checked", format!("signatures and NarHashes {checker}"));
    Ok(())
}

/// Removes each application with its closure on bob, and shows on ci how the library's reference count falls.
async fn remove_both_versions(
    ui: &Ui,
    bob: &DemoMember,
    ci: &DemoMember,
    packages: &DemoPackages,
) -> Result<()> {
    let library = &packages.library;
    let mut lifetime = ci.lifetime(library).await?;
    let counted = lifetime.as_ref().map(reference_count).unwrap_or_default();
    let line = format!("the paths that need the library, on ci: {counted}");
    print_step(ui, "Counted", line);
    for app in packages.apps() {
        let before = lifetime.map(|lifetime| lifetime.reference_count);
        let removed = bob.remove_closure(app).await?;
        let is_library_removed = removed.contains(library);
        poll_until("ci to hear of the removal", async || {
            let now = ci.lifetime(library).await?;
            Ok(match now {
                Some(now) => !is_library_removed && Some(now.reference_count) < before,
                None => true,
            })
        })
        .await?;
        lifetime = ci.lifetime(library).await?;
        let outcome = match &lifetime {
            Some(lifetime) => {
                let counted = reference_count(lifetime);
                format!("the library stays, with a count of {counted}")
            }
            None => "nothing else needs the library, so it goes too".to_owned(),
        };
        let line = format!("{} with --closure on bob: {outcome}", app.name());
        print_step(ui, "Removed", line);
    }
    Ok(())
}

async fn collect_garbage(ui: &Ui, bob: &DemoMember, ci: &DemoMember) -> Result<()> {
    let (on_bob, on_ci) = tokio::try_join!(bob.collect_all(), ci.collect_all())?;
    let freed = format!("{} on bob and {} on ci", bytes(on_bob), bytes(on_ci));
    let left = count(bob.stored_paths().await? + ci.stored_paths().await?, "path");
    let line = format!("{freed}, by garbage collection; they store {left}");
    print_step(ui, "Freed", line);
    Ok(())
}

/// Ignores write errors: the demo goes on without a reader, since its exit code tells whether the bytes arrived.
fn print_step(ui: &Ui, label: &str, rest: impl fmt::Display) {
    let _ = ui.data(format_args!("{label:<8}{rest}"));
}

/// The temporary directory, or the current one in a container image that has no /tmp.
fn temp_dir() -> PathBuf {
    let usual = env::temp_dir();
    if usual.exists() || env::var_os("TMPDIR").is_some() {
        return usual;
    }
    env::current_dir().unwrap_or(usual)
}

/// Resolves on SIGINT, SIGTERM or SIGHUP. The signals are caught from this call on, not only from the first poll.
fn stop_signal() -> impl Future<Output = ()> {
    let mut signals = StopSignals::new();
    // `hangups` leaves SIGHUP ignored under `nohup`, which it can only detect on Linux.
    let mut hangups = if cfg!(target_os = "linux") {
        hangups()
    } else {
        signal(SignalKind::hangup()).ok()
    };
    async move {
        tokio::select! {
            _ = signals.next() => {}
            Some(()) = async { hangups.as_mut()?.recv().await } => {}
        }
    }
}
