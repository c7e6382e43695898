//! `push`

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::{DURABLE_PATHS_MAX, DurableRequest};
use attic_node_core::sys::text::decode;
use attic_store::cache_name::CacheName;
use attic_store::store_path::{StorePath, StorePathHash};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::args::{PushArgs, PushWait};
use crate::client::{Client, Endpoint};
use crate::commands::sending::{
    extent, left_out, local_store, observer, options, too_large, upstream,
};
use crate::commands::signals::Signals;
use crate::context::Context;
use crate::exit::CliError;
use crate::nix::{Closure, LocalStore};
use crate::pasted;
use crate::push::plan::{Planned, Tally, Verdict};
use crate::push::{Event, Held, Observer, Plan, Purpose};
use crate::ui::Ui;
use crate::words::{bytes, chain, count};

/// Runs the push until it finishes or a signal arrives.
pub(super) async fn run(context: &Context, args: PushArgs) -> Result<(), CliError> {
    let mut signals = Signals::new();
    tokio::select! {
        pushed = push(context, args) => pushed,
        () = signals.next() => Err(CliError::Interrupted),
    }
}

async fn push(context: &Context, args: PushArgs) -> Result<(), CliError> {
    let ui = &context.ui;
    let client = context.client()?;
    let store = local_store(&args.send)?;
    let options = options(&args.send, &store);
    let realisations = store.realisations();
    let Selection { closure, unusable } = select(&args, store).await?;
    if closure.paths.is_empty() && unusable.reasons.is_empty() {
        ui.note("🤷 Nothing selected.");
        // With `--json`, emit the usual events even for an empty push.
        if !args.json {
            return Ok(());
        }
    }
    let plan = plan(&client, &args, closure).await?;
    let planned = plan.as_ref().map_or(&[][..], Plan::paths);
    let tally = Tally::of(planned);
    let left_out = left_out(planned);
    if args.dry_run {
        explain(ui, &args, planned, &unusable)?;
        left_out.iter().for_each(|left_out| ui.hint(left_out));
        if let Some(plan) = plan {
            plan.abandon().await?;
        }
        return unusable.check(tally.too_large);
    }
    announce(ui, &args, client.endpoint(), tally)?;
    let too_large = too_large(planned);
    let wanted: Vec<StorePath> = planned
        .iter()
        .map(|planned| planned.path.info.path.clone())
        .collect();
    let in_upstream = |planned: &Planned| matches!(planned.verdict, Verdict::Upstream { .. });
    let elsewhere: BTreeSet<StorePath> = planned
        .iter()
        .filter(|planned| in_upstream(planned))
        .map(|planned| planned.path.info.path.clone())
        .collect();
    let observer = observer(ui, args.json);
    for (argument, reason) in &unusable.reasons {
        observer.event(&Event::Unusable { argument, reason });
    }
    for planned in planned {
        report_skipped(&*observer, planned);
    }
    for (path, reason) in &too_large {
        observer.event(&Event::Failed { path, reason });
    }
    if args.wait.is_some() {
        // Fail before uploading if paths cannot become durable.
        let nothing = DurableRequest {
            cache: args.cache.clone(),
            paths: Vec::new(),
            timeout_seconds: 0,
        };
        client.await_durable(&nothing).await?;
    }
    let mut failed = match plan {
        Some(plan) => {
            plan.realising(realisations)
                .push(&options, observer)
                .await?
        }
        None => Vec::new(),
    };
    failed.extend(too_large);
    let not_durable = match args.wait {
        Some(PushWait::Durable) => {
            let arrived = |path: &StorePath| {
                !elsewhere.contains(path) && failed.iter().all(|(failed, _)| failed != path)
            };
            let arrived = wanted.into_iter().filter(arrived).collect();
            wait_until_durable(ui, &client, &args, arrived).await?
        }
        None => Vec::new(),
    };
    let concluded = conclude(ui, &args, tally, &failed, &unusable);
    left_out.iter().for_each(|left_out| ui.hint(left_out));
    concluded?;
    match not_durable.len() as u64 {
        0 => Ok(()),
        left => {
            for path in not_durable {
                ui.note(format_args!("not durable: {path}"));
            }
            Err(CliError::Incomplete(format!(
                "{} pushed, and not durable within the time given",
                count(left, "path")
            )))
        }
    }
}

/// Waits until the bucket has these paths. Returns the paths still missing at the timeout.
async fn wait_until_durable(
    ui: &Ui,
    client: &Client,
    args: &PushArgs,
    paths: Vec<StorePath>,
) -> Result<Vec<StorePath>, CliError> {
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
    let mut left: BTreeMap<StorePathHash, StorePath> =
        paths.into_iter().map(|path| (*path.hash(), path)).collect();
    let mut trouble = None;
    while let Some(seconds) = (!left.is_empty()).then(|| {
        let rest = deadline.saturating_duration_since(Instant::now());
        rest.as_secs().min(WAIT_SECONDS)
    }) {
        let request = DurableRequest {
            cache: args.cache.clone(),
            paths: left.keys().take(DURABLE_PATHS_MAX).copied().collect(),
            timeout_seconds: seconds,
        };
        let reply = client.await_durable(&request).await?;
        for hash in &request.paths {
            if !reply.left.contains(hash) {
                left.remove(hash);
            }
        }
        if let Some(why) = reply.trouble.as_ref().filter(|_| reply.trouble != trouble) {
            ui.note(format_args!("warning: not durable yet: {why}"));
        }
        trouble = reply.trouble;
        if seconds == 0 {
            break;
        }
    }
    Ok(left.into_values().collect())
}

/// Asks the node which paths it needs; `None` for an empty closure.
async fn plan(
    client: &Client,
    args: &PushArgs,
    closure: Closure,
) -> Result<Option<Plan>, CliError> {
    if closure.paths.is_empty() {
        return Ok(None);
    }
    let held = if args.recheck {
        Held::Recheck
    } else {
        Held::Trust
    };
    let purpose = if args.dry_run {
        Purpose::DryRun
    } else {
        Purpose::Push
    };
    let plan = Plan::make(
        client,
        &args.cache,
        closure,
        upstream(&args.send),
        held,
        purpose,
    );
    Ok(Some(plan.await?))
}

/// The paths selected by the arguments.
struct Selection {
    /// The valid paths, with their closures unless `--no-closure` is given.
    closure: Closure,
    unusable: Unusable,
}

/// Arguments that name no valid path of the local store.
struct Unusable {
    /// Maps each argument to its error.
    reasons: BTreeMap<String, String>,
    /// Whether any argument is a well-formed but invalid store path.
    invalid: bool,
}

impl Unusable {
    /// **Errors**: [`CliError::Incomplete`] if any argument is unusable or any path too large.
    fn check(&self, too_large: u64) -> Result<(), CliError> {
        match self.reasons.len() as u64 + too_large {
            0 => Ok(()),
            len => Err(CliError::Incomplete(format!(
                "{} cannot be pushed",
                count(len, "path")
            ))),
        }
    }
}

async fn select(args: &PushArgs, store: LocalStore) -> Result<Selection, CliError> {
    let arguments = args.paths.clone();
    let from_stdin = args.stdin;
    let extent = extent(&args.send);
    let read = spawn_blocking(move || {
        let lines = if from_stdin {
            read_lines()?
        } else {
            Vec::new()
        };
        let (mut named, mut reasons) = (BTreeSet::new(), BTreeMap::new());
        for argument in arguments.iter().chain(&lines) {
            match store.find(argument) {
                Ok(paths) => named.extend(paths),
                Err(error) => {
                    reasons.insert(argument.display().to_string(), chain(&error));
                }
            }
        }
        let closure = store.query(&named, extent)?;
        let invalid = closure.invalid.iter();
        reasons.extend(invalid.map(|path| (path.to_string(), INVALID.to_owned())));
        let unusable = Unusable {
            reasons,
            invalid: !closure.invalid.is_empty(),
        };
        Ok(Selection { closure, unusable })
    });
    read.await.map_err(|_| CliError::Interrupted)?
}

/// Reads paths from standard input, one per line. A line of several absolute paths is split at
/// whitespace.
fn read_lines() -> Result<Vec<PathBuf>, CliError> {
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_to_end(&mut bytes);
    read.map_err(|source| CliError::File {
        action: "read",
        path: "standard input".into(),
        source,
    })?;
    let Ok(text) = decode(&bytes) else {
        // Names of files may be in any encoding.
        let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let lines = lines.filter(|line| !line.is_empty());
        return Ok(lines.map(|line| OsStr::from_bytes(line).into()).collect());
    };
    let paths = pasted::lines(&text).flat_map(|line| {
        let are_many = line.split_whitespace().all(|word| word.starts_with('/'));
        let words = line.split_whitespace().filter(move |_| are_many);
        words.chain((!are_many).then_some(line))
    });
    Ok(paths.map(PathBuf::from).collect())
}

fn announce(ui: &Ui, args: &PushArgs, endpoint: &Endpoint, tally: Tally) -> Result<(), CliError> {
    if args.json {
        return ui.json(&plan_event(&args.cache, tally));
    }
    let Tally {
        send,
        cached,
        upstream,
        ..
    } = tally;
    if send > 0 {
        let (paths, cache) = (count(send, "path"), &args.cache);
        let node = endpoint.display_name();
        ui.note(format_args!(
            "⚙️ Pushing {paths} to \"{cache}\" on \"{node}\" \
             ({cached} already cached, {upstream} in upstream)..."
        ));
    }
    Ok(())
}

fn plan_event(cache: &CacheName, tally: Tally) -> serde_json::Value {
    let Tally {
        send,
        cached,
        upstream,
        too_large,
    } = tally;
    json!({
        "event": "plan", "cache": cache, "send": send, "cached": cached, "upstream": upstream,
        "too_large": too_large,
    })
}

/// Prints the `--dry-run` report.
fn explain(
    ui: &Ui,
    args: &PushArgs,
    plan: &[Planned],
    unusable: &Unusable,
) -> Result<(), CliError> {
    let tally = Tally::of(plan);
    if args.json {
        ui.json(&plan_event(&args.cache, tally))?;
    }
    for (argument, reason) in &unusable.reasons {
        if args.json {
            ui.json(&json!({
                "event": "path", "path": argument, "status": "fail", "reason": reason,
            }))?;
        } else {
            ui.data(format_args!("fail {argument}: {reason}"))?;
        }
    }
    for Planned { path, verdict } in plan {
        let (word, reason) = describe(verdict, &args.cache);
        let info = &path.info;
        if args.json {
            ui.json(&json!({
                "event": "path", "path": info.path, "status": word, "reason": reason,
                "nar_size": info.nar_size,
            }))?;
        } else {
            ui.data(format_args!(
                "{word} {} ({}): {reason}",
                info.path,
                bytes(info.nar_size)
            ))?;
        }
    }
    let Tally {
        send,
        cached,
        upstream,
        too_large: _,
    } = tally;
    let skipped = cached + upstream;
    ui.note(format_args!(
        "{} to push, {skipped} to skip; nothing was pushed",
        count(send, "path")
    ));
    Ok(())
}

fn describe(verdict: &Verdict, cache: &CacheName) -> (&'static str, String) {
    match verdict {
        Verdict::Send { unproven: None } => ("push", format!("not in cache {cache}")),
        Verdict::Send {
            unproven: Some(key),
        } => {
            let reason = format!("not in cache {cache}; its signature by {key} does not verify");
            ("push", reason)
        }
        Verdict::Cached => ("skip", format!("already in cache {cache}")),
        Verdict::Upstream { key } => ("skip", format!("in upstream, signed by {key}")),
        Verdict::TooLarge { nar_size_max } => (
            "fail",
            format!(
                "larger than the {} that the node takes",
                bytes(*nar_size_max)
            ),
        ),
        Verdict::NoRoom { room } => (
            "fail",
            format!(
                "larger than the {} that fit below the size cap of the node",
                bytes(*room)
            ),
        ),
    }
}

/// Reports a path that is skipped as cached or upstream.
pub(super) fn report_skipped(observer: &dyn Observer, planned: &Planned) {
    let (path, nar_size) = (&planned.path.info.path, planned.path.info.nar_size);
    match &planned.verdict {
        Verdict::Cached => observer.event(&Event::Cached { path, nar_size }),
        Verdict::Upstream { key } => observer.event(&Event::Upstream {
            path,
            nar_size,
            key,
        }),
        Verdict::Send { .. } | Verdict::TooLarge { .. } | Verdict::NoRoom { .. } => {}
    }
}

fn conclude(
    ui: &Ui,
    args: &PushArgs,
    tally: Tally,
    failed: &[(StorePath, String)],
    unusable: &Unusable,
) -> Result<(), CliError> {
    let Tally {
        send,
        cached,
        upstream,
        too_large,
    } = tally;
    let wanted = send + too_large + unusable.reasons.len() as u64;
    let missed = (failed.len() + unusable.reasons.len()) as u64;
    if args.json {
        ui.json(&json!({
            "event": "done", "pushed": wanted - missed, "failed": missed,
            "cached": cached, "upstream": upstream,
        }))?;
    }
    if missed == 0 {
        if !args.json {
            ui.note(format_args!(
                "✅ All done! ({cached} already cached, {upstream} in upstream)"
            ));
        }
        return Ok(());
    }
    for (argument, reason) in &unusable.reasons {
        ui.note(format_args!("not pushed: {argument}: {reason}"));
    }
    for (path, reason) in failed {
        ui.note(format_args!("not pushed: {path}: {reason}"));
    }
    Err(CliError::NotPushed {
        failed: missed,
        wanted,
        invalid: unusable.invalid,
    })
}

/// How long one request waits.
const WAIT_SECONDS: u64 = 20;
const INVALID: &str = "not valid in the local store";
