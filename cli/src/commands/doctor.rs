//! `doctor`: parses what is to be checked, a cache or paths, and prints the report that [`crate::doctor`] makes.

use std::fs;
use std::path::Path;

use attic_store::cache_name::CacheName;
use attic_store::derivation::split_outputs;
use attic_store::{StorePath, StorePathHash};

use crate::args::StorePathArg;
use crate::args::login::split_subject;
use crate::args::setup::DoctorArgs;
use crate::context::Context;
use crate::doctor::path::RequestedPath;
use crate::doctor::report::DoctorReport;
use crate::exit::{CliError, Result};
use crate::nix::LocalStore;
use crate::nix::argument::{HAS_QUOTES, has_quotes};
use crate::nix::installable::FlakeOutput;
use crate::steps::sharing;

pub(super) async fn run(context: &Context, args: &DoctorArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let waiting = ui.wait_with_notice("Checking the node and Nix");
    let subject = match args.subject.as_deref() {
        Some(text) => Some(match path_of_hash(context, text).await? {
            Some(path) => CheckTarget::Paths(vec![RequestedPath {
                path,
                outputs: Vec::new(),
                flake: None,
            }]),
            None => parse_subject(text)?,
        }),
        None => None,
    };
    let mut report = match subject {
        Some(CheckTarget::Paths(paths)) => {
            let viewer = context.viewer()?;
            DoctorReport::check_paths(ui.shell(), &client, &viewer, &paths, args.dry_run).await?
        }
        Some(CheckTarget::Cache(name)) => {
            DoctorReport::check_caches(ui.shell(), &client, name.as_ref(), args.dry_run).await
        }
        None => DoctorReport::check_caches(ui.shell(), &client, None, args.dry_run).await,
    };
    if !report.is_of_path {
        // A report on the whole machine also checks that other members can get its builds.
        report.check_publishing(&context.viewer()?).await;
    }
    drop(waiting);
    if args.json {
        report.print_json(ui)?;
    } else {
        report.print(ui)?;
        if report.passed.is_empty() {
            ui.suggest_login();
        }
        // If no check has passed, the node is not responding. Other errors mean that this user may not see the status.
        if !report.passed.is_empty()
            && !report.is_of_path
            && let Ok(sharing) = client.sharing().await
        {
            sharing::print(ui, &sharing)?;
        }
    }
    report.to_result()
}

enum CheckTarget {
    /// `None` stands for `NAME:`, which means all caches of the remote node that is stored under that name.
    Cache(Option<CacheName>),
    Paths(Vec<RequestedPath>),
}

/// Finds the path whose hash part is `text`, unless `text` is the name of a cache. If the path's name is unknown, the
/// hash is used as its name.
async fn path_of_hash(context: &Context, text: &str) -> Result<Option<StorePath>> {
    let Ok(hash) = text.parse::<StorePathHash>() else {
        return Ok(None);
    };
    let viewer = context.viewer()?;
    // Errors are ignored here, since the report explains a node that does not respond.
    let about = viewer.about().await;
    let caches = about.map(|about| about.caches).unwrap_or_default();
    if caches.iter().any(|cache| cache.view.name.as_str() == text) {
        return Ok(None);
    }
    for cache in &caches {
        let name = &cache.view.name;
        if let Ok(Some(view)) = viewer.path(name, hash).await {
            return Ok(Some(view.info.path));
        }
        if let Ok(diagnosis) = viewer.diagnosis(name, &hash).await
            && let Some(served) = diagnosis.served
        {
            return Ok(Some(served.info.path));
        }
    }
    // No cache knows the hash, so look in the local store, where a lock file has the same hash as its path.
    let entries = fs::read_dir("/nix/store").into_iter().flatten().flatten();
    let mut here =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse::<StorePath>().ok());
    let found = here.find(|path| *path.hash() == hash && !path.name().ends_with(".lock"));
    Ok(found.or_else(|| format!("{hash}-{hash}").parse().ok()))
}

fn parse_subject(text: &str) -> Result<CheckTarget> {
    if let Some((_, cache)) = split_subject(text) {
        return Ok(CheckTarget::Cache(cache));
    }
    let (name, outputs) = split_outputs(text).unwrap_or((text, Vec::new()));
    // Paths are tried before cache names, since `result` more likely means the link than a cache.
    if let Some(path) = name.parse::<StorePathArg>().ok().and_then(|name| name.path) {
        return Ok(CheckTarget::Paths(vec![RequestedPath {
            path,
            outputs,
            flake: None,
        }]));
    }
    if let Ok(name) = text.parse() {
        return Ok(CheckTarget::Cache(Some(name)));
    }
    if let Some(output) = FlakeOutput::parse(Path::new(text)) {
        let derivations = LocalStore::system().requested_outputs(output)?.into_iter();
        let targets = derivations.map(|(path, outputs)| RequestedPath {
            path,
            outputs,
            flake: (!output.is_shell()).then(|| text.to_owned()),
        });
        return Ok(CheckTarget::Paths(targets.collect()));
    }
    if has_quotes(text) {
        return Err(CliError::Usage(format!("{text} {HAS_QUOTES}")));
    }
    Err(CliError::Usage(format!(
        "{text} is not a cache, a store path, a link to one, or an output of a flake. For a Nix file, pass the derivation that `nix-instantiate` prints"
    )))
}
