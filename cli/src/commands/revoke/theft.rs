//! `revoke --stolen`: undoes what the thief of a revoked machine may have done, and takes its signing keys out of use.
//!
//! A new key signs all paths that a cache has. So every quarantine must be complete before any key is replaced. Each
//! step can be repeated.

use std::collections::BTreeSet;

use attic_node_core::api::tickets::RevocationPlan;
use attic_node_core::api::{KeyRetire, KeyRotate, NodeId};
use attic_store::CacheName;

use crate::args::cluster::RevokeArgs;
use crate::args::flags::ConfirmArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::shell::quote;
use crate::show::caveats::show_caveats;
use crate::steps::removal::quarantine_members;
use crate::ui::Ui;

pub(super) struct TheftRecovery {
    nodes: Vec<NodeId>,
    written_caches: BTreeSet<CacheName>,
    /// Empty for an administrator, whose thief can get new keys too.
    keys_to_replace: BTreeSet<CacheName>,
    was_admin: bool,
    had_bucket: bool,
    is_for_person: bool,
    confirm: ConfirmArgs,
    /// The arguments that repeat the command. A machine is named by its id, since a new one may take its name.
    arguments: String,
}

impl TheftRecovery {
    pub(super) fn new(nodes: &[NodeId], plans: &[RevocationPlan], args: &RevokeArgs) -> Self {
        let was_admin = plans.iter().any(|plan| plan.was_admin);
        let exposed = plans.iter().flat_map(|plan| plan.keys_to_rotate.clone());
        let whom = match &args.person {
            Some(person) => format!("--for={}", quote(person)),
            None => nodes.iter().map(NodeId::to_string).collect(),
        };
        Self {
            nodes: nodes.to_vec(),
            written_caches: plans
                .iter()
                .flat_map(|plan| plan.written_caches.clone())
                .collect(),
            keys_to_replace: exposed.filter(|_| !was_admin).collect(),
            was_admin,
            had_bucket: plans.iter().any(|plan| plan.had_bucket),
            is_for_person: args.person.is_some(),
            confirm: args.confirm,
            arguments: format!("revoke --stolen {whom}"),
        }
    }

    pub(super) fn show_plan(&self, ui: &Ui, whom: &str) {
        let mut steps = vec![format!("Revoke {whom}.")];
        if !self.written_caches.is_empty() {
            let caches = list(&self.written_caches);
            steps.push(format!(
                "Quarantine all paths in {caches} that no other member has pushed."
            ));
        }
        if !self.keys_to_replace.is_empty() {
            steps.push(format!(
                "Sign {} with new keys.",
                list(&self.keys_to_replace)
            ));
            steps.push("Retire the old keys.".to_owned());
        }
        ui.note("The steps are:");
        ui.notes(
            steps
                .iter()
                .zip(1..)
                .map(|(step, number)| format!("{number}. {step}")),
        );
    }

    /// Takes the steps that follow the revocation.
    pub(super) async fn run(&self, context: &Context, client: &Client) -> Result<()> {
        let ui = &context.ui;
        self.quarantine_and_replace_keys(context, client)
            .await
            .inspect_err(|_| {
                ui.warn("the machine is revoked, but its thief may still know a valid signing key");
                ui.hint(format_args!(
                    "to go on, run: {}",
                    ui.command(&self.arguments)
                ));
            })?;
        ui.note("What is left for you:");
        let tasks = self.remaining_tasks();
        ui.notes(tasks.iter().map(|task| format!("- {}", ui.advice(task))));
        if self.was_admin {
            let message =
                "the thief has the cluster key, so only `attic-node cluster refound` helps";
            return Err(CliError::Incomplete(message.to_owned()));
        }
        Ok(())
    }

    async fn quarantine_and_replace_keys(&self, context: &Context, client: &Client) -> Result<()> {
        let ui = &context.ui;
        let mut all_doubtful = 0;
        for cache in &self.written_caches {
            let (removed, doubtful) = quarantine_members(context, cache, &self.nodes).await?;
            ui.note(format_args!(
                "✅ Quarantined {} in \"{cache}\"",
                count(removed as u64, "path")
            ));
            if self.keys_to_replace.contains(cache) {
                all_doubtful += doubtful;
            }
        }
        if all_doubtful > 0 {
            let paths = count(all_doubtful as u64, "path");
            ui.confirm(
                self.confirm,
                format_args!("The new keys will also sign the {paths} that are left. Go on?"),
            )?;
        }
        for cache in &self.keys_to_replace {
            let waiting = ui.wait("Signing paths again");
            let rotated = client.rotate_key(cache, &KeyRotate::default()).await?;
            let mut caveats = Vec::new();
            for key in rotated.reply.old_public_keys {
                caveats = client.retire_key(cache, &KeyRetire { key }).await?.caveats;
            }
            drop(waiting);
            ui.note(format_args!(
                "✅ \"{cache}\" has a new key, and its old ones no longer count"
            ));
            show_caveats(ui, &caveats);
        }
        Ok(())
    }

    fn remaining_tasks(&self) -> Vec<String> {
        let mut tasks = Vec::new();
        if self.had_bucket {
            tasks.push("Replace the bucket's access key.".to_owned());
        }
        if !self.is_for_person {
            tasks.push(
                "If the machine had tokens, revoke them: `attic-node token revoke --sub NAME`."
                    .to_owned(),
            );
        }
        for cache in &self.written_caches {
            tasks.push(format!(
                "Check `attic-node pin list {cache}`, and push again what the thief has removed."
            ));
        }
        if !self.written_caches.is_empty() {
            tasks.push("Where Nix has fetched a bad path, delete it: `nix-store --delete $(nix-store --query --referrers-closure PATH)`.".to_owned());
        }
        if !self.keys_to_replace.is_empty() {
            tasks.push("Installed machines get the new keys within a minute, and fetch nothing from these caches until then. On all others, run `attic-node use CACHE` again.".to_owned());
        }
        tasks.push("Replace the secrets in the private paths that the machine had.".to_owned());
        tasks
    }
}

fn list(caches: &BTreeSet<CacheName>) -> String {
    let names: Vec<String> = caches.iter().map(|cache| format!("\"{cache}\"")).collect();
    names.join(" and ")
}
