//! `config show | check`: prints the configuration that file, variables and flags add up to, or validates it.

use std::path::PathBuf;

use attic_node_core::config::data_dir::DataDir;
use attic_node_core::config::{Config, ConfigLayers, defaults_text};
use attic_node_core::prerequisites::{UnmetPrerequisite, bucket_key_fault, unmet_prerequisites};

use crate::args::ConfigCommand;
use crate::context::Context;
use crate::exit::Result;
use crate::running_node::warn_of_patterns;
use crate::ui::Ui;

pub(super) fn run(context: &Context, subcommand: &ConfigCommand) -> Result<()> {
    let ui = &context.ui;
    match subcommand {
        ConfigCommand::Show { defaults: true } => ui.text(&defaults_text()),
        ConfigCommand::Show { defaults: false } => ui.text(&context.layers()?.show()?),
        ConfigCommand::Check => {
            let mut faults = ConfigLayers::all_errors(&context.sources);
            // All errors are shown. The last one is returned, which prints it and sets the exit code.
            let last = faults.pop();
            for fault in faults {
                ui.fail(&fault.into());
            }
            last.map_or(Ok(()), Err)?;
            let layers = context.layers()?;
            let config = layers.validate()?;
            warn_of_unknown_caches(ui, &config);
            warn_of_patterns(ui, &config);
            let unmet = unmet_prerequisites(&config);
            let key_fault = bucket_key_fault(&config);
            for UnmetPrerequisite { problem, .. } in &unmet {
                ui.warn(format_args!(
                    "{}: {}. {}",
                    problem.title, problem.detail, problem.remedy
                ));
            }
            if let Some(fault) = &key_fault {
                ui.warn(format_args!(
                    "the node cannot use the bucket until it can read its access key: {fault}"
                ));
            }
            match layers.file() {
                // The node starts all the same, and uses each address or file once it works.
                _ if !unmet.is_empty() || key_fault.is_some() => {
                    ui.note("⚠️ the node can start, but what the warnings name needs attention")
                }
                Some(file) => ui.note(format_args!("✅ {} is valid", file.display())),
                None => ui.note("✅ no configuration file; the defaults are valid"),
            }
            Ok(())
        }
    }
}

/// Warns of upstreams that are configured for a cache which neither the configuration nor the data directory has. It is
/// no error, because the cache may be created later.
fn warn_of_unknown_caches(ui: &Ui, config: &Config) {
    let data = DataDir::new(&config.data_dir);
    if !data.caches().is_dir() {
        return;
    }
    for upstream in &config.upstreams {
        let is_unknown = |path: PathBuf| path.try_exists().is_ok_and(|is_there| !is_there);
        let names = upstream.caches.iter();
        let named = names.filter(|name| config.caches.iter().all(|cache| cache.name != **name));
        for cache in named.filter(|name| is_unknown(data.cache_settings(name))) {
            let url = &upstream.url;
            ui.warn(format_args!(
                "upstream {url} is for cache {cache}, which does not exist"
            ));
        }
    }
}
