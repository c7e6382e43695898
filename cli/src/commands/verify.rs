//! `verify`: reads all stored data and checks its hashes, and optionally repairs the damage.

use attic_node_core::api::{VerifyReply, VerifyRequest};
use attic_node_core::config::Config;
use attic_node_core::node::offline::OfflineStore;
use tokio::task::spawn_blocking;

use crate::args::VerifyArgs;
use crate::client::ClientError;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count};
use crate::machine::service::refuse_root_in;
use crate::ui::Ui;

/// Verifies through the node, or on its data directory when none runs.
pub(super) async fn run(context: &Context, args: &VerifyArgs) -> Result<()> {
    let ui = &context.ui;
    let reply = match verify_on_node(context, args).await? {
        Some(reply) => reply,
        None => {
            let config = context.config()?;
            let ui = ui.clone();
            let args = *args;
            spawn_blocking(move || verify_offline(&config, &ui, args)).await??
        }
    };
    ui.report(args.json, &reply, print)?;
    match (reply.damaged_nars, reply.damaged_records) {
        (0, 0) => Ok(()),
        (nars, records) => Err(CliError::Damaged { nars, records }),
    }
}

/// Returns `None` if no node is running, or if `--rebuild-index` needs it stopped. The caller then verifies offline.
async fn verify_on_node(context: &Context, args: &VerifyArgs) -> Result<Option<VerifyReply>> {
    if args.rebuild_index {
        return Ok(None);
    }
    let request = VerifyRequest {
        repair: args.repair,
    };
    let waiting = context.ui.wait("The node reads everything it stores");
    let client = context.client()?;
    let verify = client.verify(&request);
    match waiting.follow(verify, || client.progress()).await {
        Err(ClientError::NotRunning(_)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

fn verify_offline(config: &Config, ui: &Ui, args: VerifyArgs) -> Result<VerifyReply> {
    refuse_root_in(&config.data_dir)?;
    let waiting = ui.wait("Reading the packs into the index");
    let offline = if args.rebuild_index {
        OfflineStore::rebuild_index(config)?
    } else {
        OfflineStore::open(config)?
    };
    let reply = offline.verify(args.repair, &mut |at| {
        waiting.show("Checking packs and NARs", at.done, at.total)
    })?;
    offline.close()?;
    Ok(reply)
}

fn print(ui: &Ui, reply: &VerifyReply) -> Result<()> {
    let packs = count(reply.packs, "pack");
    let records = count(reply.records, "record");
    ui.field("Read", [packs, records, bytes(reply.bytes)].join(", "))?;
    ui.field("Checked", count(reply.nars, "NAR"))?;
    let nars = count(reply.damaged_nars, "NAR");
    let records = count(reply.damaged_records, "record");
    ui.field("Damaged", format!("{nars}, {records}"))?;
    if reply.spare_records > 0 {
        ui.data(format_args!(
            "Spare: {} that nothing needs, damaged; `verify --repair` drops them",
            count(reply.spare_records, "record")
        ))?;
    }
    ui.count_if_any("Repaired", reply.healed_nars, "NAR")?;
    let damaged = reply.damaged.iter();
    ui.lines(damaged.map(|nar| format!("  {} {}", nar.nar_hash, nar.paths.join(" "))))
}
