//! `doctor`

use std::path::Path;

use attic_node_core::nix_store::derivation::split_outputs;
use attic_store::cache_name::CacheName;

use crate::args::PathName;
use crate::args::login::split_subject;
use crate::args::setup::DoctorArgs;
use crate::context::Context;
use crate::doctor::path::Wanted;
use crate::doctor::report::Report;
use crate::exit::{CliError, Result};
use crate::nix::LocalStore;
use crate::nix::installable::FlakeOutput;
use crate::steps::sharing;

pub(super) async fn run(context: &Context, args: &DoctorArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let waiting = ui.wait("Checking the node and Nix");
    let mut report = match args.subject.as_deref().map(parse_subject).transpose()? {
        Some(Subject::Paths(paths)) => {
            Report::of_paths(
                ui.shell(),
                &client,
                &context.viewer()?,
                &paths,
                args.dry_run,
            )
            .await?
        }
        Some(Subject::Cache(name)) => {
            Report::make(ui.shell(), &client, name.as_ref(), args.dry_run).await
        }
        None => Report::make(ui.shell(), &client, None, args.dry_run).await,
    };
    if !report.is_of_path {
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
        // Only the admin may see these, and a node that hangs is not asked again.
        if !report.passed.is_empty()
            && !report.is_of_path
            && let Ok(sharing) = client.sharing().await
        {
            sharing::print(ui, &sharing)?;
        }
    }
    report.outcome()
}

enum Subject {
    /// `None` for all caches of a login.
    Cache(Option<CacheName>),
    Paths(Vec<Wanted>),
}

fn parse_subject(text: &str) -> Result<Subject> {
    if let Some((_, cache)) = split_subject(text) {
        return Ok(Subject::Cache(cache));
    }
    let (name, outputs) = split_outputs(text).unwrap_or((text, Vec::new()));
    // A link is more likely meant than a cache called `result`.
    if let Some(path) = name.parse::<PathName>().ok().and_then(|name| name.path) {
        return Ok(Subject::Paths(vec![Wanted {
            path,
            outputs,
            flake: None,
        }]));
    }
    if let Ok(name) = text.parse() {
        return Ok(Subject::Cache(Some(name)));
    }
    if let Some(output) = FlakeOutput::parse(Path::new(text)) {
        let derivations = LocalStore::system().wanted_outputs(output)?.into_iter();
        let wanted = derivations.map(|(path, outputs)| Wanted {
            path,
            outputs,
            flake: (!output.is_shell()).then(|| text.to_owned()),
        });
        return Ok(Subject::Paths(wanted.collect()));
    }
    Err(CliError::Usage(format!(
        "{text} is not a cache, a store path, a link to one, or an output of a flake. For a Nix file, pass the derivation that `nix-instantiate` prints"
    )))
}
