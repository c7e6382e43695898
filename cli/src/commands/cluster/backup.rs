//! `cluster backup | restore | refound`: saves and restores the cluster key, or replaces it after a theft. As the
//! caches' keys may change, they are then updated in nix.conf.

use std::path::Path;

use attic_node_core::api::admins::{BackupText, ReplaceClusterRequest};
use attic_node_core::api::caveats::missing_keeper;
use attic_node_core::api::cluster::RestoreFromBucketRequest;
use attic_node_core::config::pasted_secrets;

use crate::args::flags::{ConfirmArgs, JsonArgs};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::files::{self, SecretReaders};
use crate::format::count;
use crate::machine::refresh;
use crate::show::caveats::show_caveats;

/// Writes the backup, and lets the node record that one exists. Overwrites only a backup of the same cluster key.
pub(super) async fn write(context: &Context, file: &Path) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let BackupText { backup } = client.backup().await?;
    if file == Path::new("-") {
        ui.text(&backup)?;
    } else {
        files::check_secret_file(file)
            .map_err(CliError::file("write", file))
            .inspect_err(|_| {
                ui.note("With `-` for the file, the backup goes to standard output.")
            })?;
        let old = files::read(file).map_err(CliError::file("write", file))?;
        if let Some(old) = old.filter(|old| !old.is_empty()) {
            let key = |backup| Some(BackupText { backup }.rebuild_request()?.cluster_key);
            let is_other = key(String::from_utf8_lossy(&old).into_owned()) != key(backup.clone());
            if is_other {
                let name = file.display();
                return Err(CliError::Incomplete(format!(
                    "{name} exists, and is no backup of this cluster: choose another name"
                )));
            }
        }
        files::write_secret(file, backup.as_bytes(), SecretReaders::Owner)
            .map_err(CliError::file("write", file))?;
        ui.note(format_args!("✅ Wrote {}", file.display()));
    }
    ui.note(
        "Keep it away from this machine and from the bucket: whoever has it controls the cluster",
    );
    client.record_backup().await?;
    Ok(())
}

/// Reads a backup, and the request that would rebuild its cluster.
pub(super) fn read(file: &Path) -> Result<(BackupText, RestoreFromBucketRequest)> {
    let backup = BackupText {
        backup: pasted_secrets::read(file).map_err(CliError::file("read", file))?,
    };
    let request = backup.rebuild_request().ok_or_else(|| {
        let name = file.display();
        CliError::Incomplete(format!("{name} is damaged, or no backup of a cluster: name a file that `attic-node cluster backup` wrote"))
    })?;
    Ok((backup, request))
}

pub(super) async fn restore(context: &Context, backup: &BackupText, args: JsonArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let waiting = ui.wait("Restoring");
    let restoring = client.restore(backup);
    let reply = waiting.follow(restoring, || client.progress()).await?;
    if args.json {
        ui.json(&reply)?;
    } else {
        ui.note(format_args!(
            "✅ This node is an administrator of cluster \"{}\"",
            reply.name
        ));
        for cache in &reply.renamed {
            ui.warn(format_args!(
                "your cache \"{}\" is \"{}\" now; the cluster has one of its name",
                cache.from, cache.to
            ));
        }
        if reply.lacks_keeper {
            show_caveats(ui, &missing_keeper());
        }
        ui.hint(format_args!(
            "if a machine is lost, shut it out: {}",
            ui.command("revoke NODE")
        ));
    }
    refresh(ui, &client, &reply.renamed).await
}

pub(super) async fn refound(
    context: &Context,
    force: bool,
    confirm: ConfirmArgs,
    args: JsonArgs,
) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let name = client.cluster().await?.name;
    let question = format_args!(
        "Leave cluster \"{name}\", and found a new one with its paths under new keys? Every other machine must join again."
    );
    ui.confirm(confirm, question)?;
    let moving = client.refound(ReplaceClusterRequest { force });
    let waiting = ui.wait("Fetching all paths");
    let reply = waiting.follow(moving, || client.progress()).await?;
    if args.json {
        ui.json(&reply)?;
    } else {
        let caches = count(reply.caches.len() as u64, "cache");
        let paths = count(reply.paths, "path");
        ui.note(format_args!(
            "✅ Founded a new cluster with {caches} and {paths}"
        ));
        if reply.lost > 0 {
            let lost = count(reply.lost, "path");
            ui.warn(format_args!("{lost} could not be fetched"));
        }
        ui.note("Write a new backup, and print tickets. Until this is run on it, each other machine trusts the old keys:");
        ui.note("sudo attic-node uninstall --purge --force | xargs -ro sudo attic-node install -");
    }
    refresh(ui, &client, &[]).await
}
