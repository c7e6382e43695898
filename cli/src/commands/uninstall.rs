//! `uninstall`

use std::path::Path;

use crate::args::setup::UninstallArgs;
use crate::commands::leave;
use crate::context::Context;
use crate::exit::Result;
use crate::format::count;
use crate::queue::Queue;
use crate::system::changes::Changes;
use crate::system::conf::SystemConf;
use crate::system::new_caches::NewCaches;
use crate::system::service::{self, DATA_DIR};
use crate::system::service_manager::ServiceManager;
use crate::system::{build_hook, hook, push_service, substituters, token};

pub(super) async fn run(context: &Context, args: &UninstallArgs) -> Result<()> {
    let ui = &context.ui;
    let SystemConf::File(file) = SystemConf::find() else {
        ui.note("This system is built from a configuration: remove services.attic-node there, and rebuild.");
        return Ok(());
    };
    let service = context.of_service()?;
    let changes = Changes::as_root(ui, args.dry_run)?;
    if args.purge && !args.dry_run {
        let question = format!("Delete {DATA_DIR}, with all paths and keys of this node?");
        ui.confirm(args.confirm, question)?;
    }
    NewCaches::forget(&changes)?;
    // Nix stops asking the node before the node stops answering.
    let (caches, hook) = (file.read().caches(), hook::in_use());
    let had_build_hook = build_hook::remove_settings(&changes, &file)?;
    let is_changed =
        substituters::write(&changes, &file, substituters::was_offline(&file), |conf| {
            for (cache, url) in &caches {
                conf.remove(cache, url);
            }
            hook::remove_setting(conf, hook.as_deref());
        })?;
    substituters::apply(&changes, &file, is_changed || had_build_hook)?;
    hook::remove_script(&changes, &file)?;
    build_hook::remove_script(&changes, &file)?;
    if let Some(manager) = ServiceManager::find() {
        push_service::uninstall(manager, &changes)?;
    }
    if let Ok(queued @ 1..) = Queue::new(push_service::QUEUE)
        .read()
        .map(|it| it.len() as u64)
    {
        ui.warn(format_args!(
            "{} built here, but not pushed yet; `install --push CACHE` resumes",
            count(queued, "path")
        ));
    }
    for (_, url) in &caches {
        token::withdraw(&changes, service.client().ok().as_ref(), url).await?;
    }
    if !args.dry_run {
        hook::warn_if_in_use(ui);
    }
    if args.keep_node {
        return Ok(());
    }
    leave_cluster(&service, &changes, args.purge).await?;
    if let Some(manager) = ServiceManager::find() {
        manager.uninstall(&changes)?;
    }
    if args.purge {
        service::purge(&changes)?;
    } else if Path::new(DATA_DIR).exists() {
        ui.note(format_args!(
            "Paths and keys stay in {DATA_DIR}; --purge deletes them."
        ));
    }
    ui.note(if args.dry_run {
        "Nothing was changed."
    } else {
        "✅ This machine no longer uses attic-node"
    });
    Ok(())
}

async fn leave_cluster(service: &Context, changes: &Changes<'_>, is_purge: bool) -> Result<()> {
    let Ok(client) = service.client() else {
        return Ok(());
    };
    let Ok(cluster) = client.cluster().await else {
        return Ok(());
    };
    if !changes.step(format_args!("leave cluster \"{}\"", cluster.name)) {
        return Ok(());
    }
    let reply = match client.leave(false).await {
        Err(error) if error.is("HoldsClusterKey") && is_purge => {
            service::save_cluster_key(changes)?;
            client.leave(true).await?
        }
        Err(error) if error.is("HoldsClusterKey") => {
            changes.ui.warn("this node stays in the cluster, as it holds the cluster's key: without it no member is invited or revoked");
            return Ok(());
        }
        reply => reply?,
    };
    leave::show(changes.ui, &cluster.name, &reply);
    Ok(())
}
