//! `follow`, which runs as root beside the service and keeps Nix's keys in step with the node's.
//!
//! It changes only the lines that `install` and `use --system` wrote, or a file of its own.

use std::path::Path;
use std::time::Duration;

use attic_node_core::api::CacheView;
use attic_node_core::api::token::CachePattern;
use tokio::time::sleep;

use crate::args::setup::FollowArgs;
use crate::client::Endpoint;
use crate::context::Context;
use crate::exit::Result;
use crate::nix_conf::{NixConf, Substituter};
use crate::system::changes::Changes;
use crate::system::conf::SystemConf;
use crate::system::new_caches::NewCaches;
use crate::system::substituters::{self, correct, is_for_all, substituter};
use crate::system::{daemon, narinfo_cache};

/// The node's answer, with the keys that are valid at that time.
#[derive(PartialEq)]
struct Caches {
    endpoint: Endpoint,
    views: Vec<CacheView>,
    substituters: Vec<Option<Substituter>>,
}

pub(super) async fn run(context: &Context, args: &FollowArgs) -> Result<()> {
    let (service, changes) = (context.of_service()?, Changes::as_root(&context.ui, false)?);
    let mut applied = None;
    loop {
        let caches = ask(&service)
            .await
            .filter(|now| applied.as_ref() != Some(now));
        let Some(caches) = caches else {
            sleep(ASK_EVERY).await;
            continue;
        };
        // A node that is joining a cluster lacks its caches for a moment.
        sleep(SETTLE).await;
        if ask(&service).await.as_ref() == Some(&caches) {
            match apply(&changes, args, &caches) {
                Ok(()) => applied = Some(caches),
                Err(error) => {
                    context.ui.fail(&error);
                    sleep(6 * ASK_EVERY).await;
                }
            }
        }
    }
}

/// The client talks only to the process that holds the service's data directory.
async fn ask(service: &Context) -> Option<Caches> {
    let client = service.client().ok()?;
    let (endpoint, views) = (client.endpoint().clone(), client.caches().await.ok()?);
    let substituters = views
        .iter()
        .map(|view| substituter(&endpoint, view))
        .collect();
    Some(Caches {
        endpoint,
        views,
        substituters,
    })
}

fn apply(changes: &Changes, args: &FollowArgs, caches: &Caches) -> Result<()> {
    let is_changed = match (&args.file, SystemConf::find()) {
        (Some(file), _) => write_own_file(changes, file, args, caches)?,
        (None, SystemConf::File(file)) => {
            let mut new = NewCaches::read().filter(|it| it.is_agreed);
            let is_new = |view: &CacheView| {
                view.shared
                    && is_for_all(view)
                    && new
                        .as_ref()
                        .is_some_and(|it| !it.known.contains(&view.name))
            };
            let has_work = !file.read().caches().is_empty() || caches.views.iter().any(is_new);
            let edit = |conf: &mut NixConf| caches.edit(conf, is_new);
            let is_changed = has_work
                && substituters::write(changes, &file, substituters::was_offline(&file), edit)?;
            if let Some(new) = &mut new {
                new.known = caches
                    .views
                    .iter()
                    .filter(|it| it.shared)
                    .map(|it| it.name.clone())
                    .collect();
                new.write(changes)?;
            }
            is_changed
        }
        (None, SystemConf::Managed) => false,
    };
    if is_changed {
        // Nix remembers narinfos for a month, with the signatures that they had then.
        narinfo_cache::forget(&[caches.endpoint.to_string()]);
        daemon::restart(changes)?;
    }
    Ok(())
}

/// A pattern with `*` stands only for the cluster's public caches.
fn write_own_file(
    changes: &Changes,
    file: &Path,
    args: &FollowArgs,
    caches: &Caches,
) -> Result<bool> {
    let is_wanted = |view: &CacheView| {
        let matches = |it: &CachePattern| {
            it.as_str() == view.name.as_str()
                || view.shared && is_for_all(view) && it.matches(&view.name)
        };
        args.cache.iter().any(matches)
    };
    let mut conf = NixConf::parse(Some(""));
    caches.edit(&mut conf, is_wanted);
    changes.write(
        &file.display().to_string(),
        &conf.render().unwrap_or_default(),
        0o644,
    )
}

impl Caches {
    fn edit(&self, conf: &mut NixConf, is_added: impl Fn(&CacheView) -> bool) {
        correct(conf, &self.endpoint, &self.views, &[]);
        for (view, substituter) in self.views.iter().zip(&self.substituters) {
            if let Some(substituter) = substituter.as_ref().filter(|_| is_added(view)) {
                conf.add(&view.name, substituter);
            }
        }
    }
}

const ASK_EVERY: Duration = Duration::from_secs(10);
const SETTLE: Duration = Duration::from_secs(2);
